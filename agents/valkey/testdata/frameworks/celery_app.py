"""An application with Celery. frameworks_test.go describes its environment, its input and its output."""
import os
import sys

from celery import Celery

password = os.environ["PASSWORD"]
broker = ";".join(f"sentinel://:{password}@{host}:26379" for host in os.environ["SENTINELS"].split())
app = Celery("celery_app", broker=broker)
app.conf.broker_transport_options = {"master_name": os.environ["PRIMARY"]}


@app.task(name="record")
def record(number):
    with open(os.environ["DONE"], "a") as done:
        done.write(f"{number}\n")


if __name__ == "__main__":
    for line in sys.stdin:
        try:
            record.delay(int(line))
            print("ok sent", flush=True)
        except Exception as error:
            print(repr(error), flush=True)
