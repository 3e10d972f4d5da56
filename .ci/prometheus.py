"""Asks a real Prometheus every expression of deploy/monitoring, while three nodes have load. `.ci/scan monitoring` runs it.

Arguments: the program multibeam, and an empty folder.
"""

import json
import re
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from contextlib import ExitStack
from pathlib import Path

multibeam, folder = sys.argv[1], Path(sys.argv[2])
BASE = 28400
CLIENTS = ",".join(f"127.0.0.1:{BASE + 10 * node}" for node in range(3))
# The fourth is a single node with TLS, for the metric of its certificate.
ADMINS = [f"127.0.0.1:{BASE + 80 + 10 * node}" for node in range(4)]
PROMETHEUS = f"127.0.0.1:{BASE + 190}"
ALERTS = Path("deploy/monitoring/alerts.yml")


def get(url):
    with urllib.request.urlopen(url, timeout=10) as answer:
        return answer.read()


def wait_for(url):
    for _ in range(300):
        try:
            return get(url)
        except OSError:
            time.sleep(0.2)
    sys.exit(f"{url} does not answer")


def has_data(expression):
    query = urllib.parse.urlencode({"query": expression})
    series = json.loads(get(f"http://{PROMETHEUS}/api/v1/query?{query}"))["data"]["result"]
    return any(one["value"][1] != "NaN" for one in series)


def expressions():
    """Title and expression of each query. Alerts lose their thresholds, since a healthy cluster does not reach them."""
    for panel in json.loads(Path("deploy/monitoring/dashboard.json").read_text())["panels"]:
        for target in panel.get("targets", []):
            yield panel["title"], target["expr"].replace("$instance", ".*").replace("$__rate_interval", "1m")
    runbook = Path("docs/operations/runbook.md").read_text()
    alerts = re.findall(r"alert: (\w+)\n +expr: (.*?)(?: (?:>|<|==) [\w.]+)?\n", ALERTS.read_text())
    if [name for name, _ in alerts] != re.findall(r"^## (\w+)$", runbook, re.MULTILINE):
        sys.exit("docs/operations/runbook.md needs one section for each alert, in their order")
    for name, expression in alerts:
        yield name, re.sub(r" > [\d.]+(?= and | or |\)$)", "", expression)


def start(stack, *command):
    log = stack.enter_context(open(folder / "log", "a"))
    process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
    stack.callback(process.terminate)


subprocess.run(["promtool", "check", "rules", ALERTS], check=True)
scrape = {"job_name": "multibeam", "scrape_interval": "1s", "static_configs": [{"targets": ADMINS}]}
(folder / "prometheus.yml").write_text(json.dumps({"rule_files": [str(ALERTS.resolve())], "scrape_configs": [scrape]}))
with ExitStack() as stack:
    start(stack, multibeam, "dev", "--nodes", "3", "--base-port", str(BASE), "--data-dir", folder / "cluster")
    single = ["--listen", "127.0.0.1:0", "--admin", ADMINS[3], "--data-dir", folder / "single"]
    start(stack, multibeam, "serve", "--tls-self-signed", *single)
    files = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/tsdb"]
    start(stack, "prometheus", *files, f"--web.listen-address={PROMETHEUS}")
    for url in [f"http://{admin}/readyz" for admin in ADMINS] + [f"http://{PROMETHEUS}/-/ready"]:
        wait_for(url)
    missing = list(expressions())
    count = len(missing)
    load = [multibeam, "bench", "unicast", "--subscribers", "30", "--rate", "300", "--duration", "3s", "--server", CLIENTS]
    for _ in range(15):
        subprocess.run(load, check=True, stdout=subprocess.DEVNULL, stderr=open(folder / "log", "a"))
        if has_data('multibeam_tcp_tracking{source="sock_diag"} == 1') and any("eBPF" in title for title, _ in missing):
            print("*** SKIPPED: the panels that need eBPF, which the nodes may not load")
            count -= sum("eBPF" in title for title, _ in missing)
            missing = [query for query in missing if "eBPF" not in query[0]]
        missing = [query for query in missing if not has_data(query[1])]
        if not missing:
            break
    for admin in ADMINS:
        subprocess.run(["promtool", "check", "metrics"], input=get(f"http://{admin}/metrics"), check=True)
print(f"promtool accepts the metrics of {len(ADMINS)} nodes; {count - len(missing)} of {count} expressions have data")
if missing:
    sys.exit("\n".join(f"no data for {title}: {expression}" for title, expression in missing))
