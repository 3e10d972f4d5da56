from multibeam import PublishError, blocking

client = blocking.Client("127.0.0.1:7400")
try:
    receipt = client.publish("order.3", "three plums", timeout=2)
    print("stored at", receipt.position)
except PublishError as error:
    print("failed with the outcome", error.outcome)
finally:
    client.close()
