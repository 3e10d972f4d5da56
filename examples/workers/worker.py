import time

from multibeam import Gap, Message, Subscribed, blocking

ATTEMPTS_MAX = 3


def handle(job: Message) -> None:
    """Does the work. It has to be safe to repeat, because a worker can die before it acknowledges the job."""
    print(f"sent invoice {job.json()['invoice']} for {job.topic}")


def process(client: blocking.Client, job: Message) -> None:
    try:
        handle(job)
    except Exception as error:
        print(f"attempt {job.attempt} failed: {error!r}")
        if job.attempt < ATTEMPTS_MAX:
            time.sleep(0.1 * job.attempt)
            job.nack()
            return
        client.publish("failed.jobs", job.body, headers={"topic": job.topic})
    job.ack()


with blocking.Client("127.0.0.1:7400") as client:
    for event in client.subscribe_group("job.*", "billing", manual_acks=True):
        match event:
            case Message():
                process(client, event)
            case Subscribed():
                print(f"this worker has {len(event.parts)} lanes")
            case Gap():
                print(f"jobs in partition {event.partition} may be lost: {event.reason}")
