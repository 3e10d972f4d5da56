from pathlib import Path

from multibeam import blocking, sign_token

SECRET = Path("secret.key").read_text()


def token() -> str:
    return sign_token(SECRET, "watcher", subscribe=["$presence.room.*"])


with blocking.Client("127.0.0.1:7400", token=token) as client:
    presence = client.presence("room.7")
    for event in presence:
        print(f"{event.type}: online are", [member.info["name"] for member in presence.members])
