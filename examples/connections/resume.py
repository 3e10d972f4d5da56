import sqlite3

from multibeam import Gap, Message, blocking

database = sqlite3.connect("orders.db")
database.execute("CREATE TABLE IF NOT EXISTS orders (text)")
database.execute("CREATE TABLE IF NOT EXISTS progress (id PRIMARY KEY, cursor)")
(cursor,) = database.execute("SELECT cursor FROM progress").fetchone() or (None,)

with blocking.Client("127.0.0.1:7400") as client:
    # Without a saved cursor, `after` is None and `start` applies.
    orders = client.subscribe("order.>", start="first", after=cursor)
    for event in orders:
        with database:  # One transaction stores both the order and the cursor.
            if isinstance(event, Message):
                database.execute("INSERT INTO orders VALUES (?)", [event.text()])
            database.execute("REPLACE INTO progress VALUES (1, ?)", [orders.cursor])
        if isinstance(event, Message):
            print("stored", event.text())
        if isinstance(event, Gap):
            print("some orders may be missing:", event.reason)
