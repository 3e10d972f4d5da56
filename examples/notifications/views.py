from pathlib import Path

from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.views.decorators.cache import never_cache
from multibeam import sign_token, topic_segment
from multibeam.blocking import HttpApi

SECRET = Path("secret.key").read_text()


def back_end_token() -> str:
    return sign_token(SECRET, "back-end", publish=["user.*.msg"], manage=["backend"])


# The timeout is well below that of gunicorn's workers.
push = HttpApi("http://127.0.0.1:7481", token=back_end_token, timeout=5)


def notify(user_id: int, text: str) -> None:
    """Publishes once the current transaction is committed. If that fails, Django logs the error."""
    transaction.on_commit(lambda: push.publish(f"user.{topic_segment(str(user_id))}.msg", text), robust=True)


@never_cache
def token(request: HttpRequest) -> HttpResponse:
    # With `login_required`, the page would follow the redirect and take the login form for a token.
    if not request.user.is_authenticated:
        return HttpResponse(status=401)
    return HttpResponse(sign_token(SECRET, request.user.pk, topics=["user.${sub}.msg"], lifetime=600))
