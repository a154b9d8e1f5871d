"""A mutating webhook that adds the containers of an annotation, as secrets injectors do.

Usage: webhook.py CERTIFICATE ANNOTATION. The private key is CERTIFICATE.key.
"""

import base64
import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

CERTIFICATE, ANNOTATION = sys.argv[1:]


def patch(pod):
    """Puts the init containers first and the others last, unless the pod has them."""
    spec = pod["spec"]
    init_containers = spec.get("initContainers", [])
    names = {container["name"] for container in init_containers + spec["containers"]}
    first, last = (
        [container for container in added if container["name"] not in names]
        for added in json.loads(pod["metadata"]["annotations"][ANNOTATION])
    )

    return [
        {"op": "add", "path": "/spec/initContainers", "value": first + init_containers},
        {"op": "add", "path": "/spec/containers", "value": spec["containers"] + last},
    ]


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        request = review.pop("request")
        operations = json.dumps(patch(request["object"])).encode()
        review["response"] = {
            "uid": request["uid"],
            "allowed": True,
            "patchType": "JSONPatch",
            "patch": base64.b64encode(operations).decode(),
        }

        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(CERTIFICATE, f"{CERTIFICATE}.key")
server = ThreadingHTTPServer(("127.0.0.1", 9443), Handler)
server.socket = context.wrap_socket(server.socket, server_side=True)
server.serve_forever()
