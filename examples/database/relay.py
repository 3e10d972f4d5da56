import os
import time

import psycopg
from multibeam import PublishError
from multibeam.blocking import HttpApi

push = HttpApi("http://127.0.0.1:7480")
database = psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)


def relay_some() -> bool:
    """Publishes the oldest changes, and returns whether there were any. The locks make other relays wait."""
    with database.transaction():
        rows = database.execute("select id, change::text from outbox order by id limit 100 for update").fetchall()
        for id, change in rows:
            push.publish("tasks", change, idempotency_key=f"outbox-{id}")
        database.execute("delete from outbox where id = any(%s)", [[id for id, _ in rows]])
    return bool(rows)


database.execute("listen outbox")
while True:
    try:
        if not relay_some():
            list(database.notifies(timeout=5, stop_after=1))
    except PublishError as error:
        print(f"trying again: {error}")
        time.sleep(1)
