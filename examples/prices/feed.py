import random
import time

from multibeam import blocking

prices = {"gold": 2400.0, "oil": 71.5, "wheat": 5.6}

with blocking.Client("127.0.0.1:7400") as client:
    while True:
        for symbol in prices:
            prices[symbol] *= random.uniform(0.995, 1.005)
            client.publish(f"price.{symbol}", f"{prices[symbol]:.2f}", last_value=True)
        time.sleep(0.2)
