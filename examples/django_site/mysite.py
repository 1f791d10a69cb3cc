"""A Django site with uploads, and a WebSocket route beside it. docs/proxy.md explains how to run it."""

import hashlib
import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, JsonResponse
from django.urls import path

settings.configure(
    ROOT_URLCONF=__name__,
    SECRET_KEY=os.urandom(32).hex(),
    ALLOWED_HOSTS=["example.com", "localhost"],
    MIDDLEWARE=["django.middleware.common.CommonMiddleware"],  # checks ALLOWED_HOSTS for each request
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
)


def index(request):
    return JsonResponse({"url": request.build_absolute_uri(), "client": request.headers["X-Forwarded-For"]})


def upload(request):
    """Take the file of a form, or the body itself."""
    source = request.FILES["file"] if request.content_type == "multipart/form-data" else request
    digest = hashlib.sha256()
    while block := source.read(65536):
        digest.update(block)
    return JsonResponse({"sha256": digest.hexdigest()})


urlpatterns = [path("", index), path("upload", upload), path("health", lambda _: HttpResponse("ok"))]
application = get_wsgi_application()


async def sockets(scope, receive, send):
    """Echo each message of a WebSocket, and answer the proxy's check."""
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200 if scope["path"] == "/health" else 404})
        await send({"type": "http.response.body"})
    elif scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        while (message := await receive())["type"] == "websocket.receive":
            await send(message | {"type": "websocket.send"})
