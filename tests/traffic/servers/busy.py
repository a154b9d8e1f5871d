"""Takes the milliseconds in SERVICE_MS for each request, and responds with the worker's process id."""

import os
import time
from collections.abc import Iterable
from wsgiref.types import StartResponse, WSGIEnvironment


def application(_environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    time.sleep(int(os.environ["SERVICE_MS"]) / 1000)

    body = str(os.getpid()).encode()
    start_response(os.environ["STATUS"], [("Content-Length", str(len(body))), ("X-Instance", os.environ["INSTANCE"])])
    return [body]
