"""Makes calls with httpx over HTTP/2, and serves or makes calls with gRPC's C core.

../go/main.go describes the arguments and the bodies.
"""

import asyncio
import sys
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import grpc  # type: ignore[import-untyped, unused-ignore]
import httpx
from google.protobuf.wrappers_pb2 import BytesValue  # type: ignore[import-untyped, unused-ignore]

CHUNK = 64 * 1024
PERIOD = 251
PATTERN = bytes(index % PERIOD for index in range(CHUNK + PERIOD))


@dataclass(frozen=True)
class Call:
    """One call. The number is the phase of its bytes, and only the client has a pause."""

    number: int
    upload: int
    download: int
    hold_ms: int = 0
    pause_ms: int = 0

    def path(self) -> str:
        return f"/twin/{self.number}-{self.upload}-{self.download}-{self.hold_ms}"

    def expected(self, offset: int, length: int) -> bytes:
        start = (self.number + offset) % PERIOD
        return PATTERN[start : start + min(CHUNK, length)]

    async def body(self, length: int) -> AsyncIterator[bytes]:
        for offset in range(0, length, CHUNK):
            if offset > 0 and self.pause_ms > 0:
                await asyncio.sleep(self.pause_ms / 1000)
            yield self.expected(offset, length - offset)

    async def verify(self, parts: AsyncIterable[bytes], length: int) -> None:
        offset = 0
        async for part in parts:
            if part != self.expected(offset, len(part)):
                raise ValueError(f"wrong bytes after {offset}: {part[:99]!r}")

            offset += len(part)
            if self.pause_ms > 0:
                await asyncio.sleep(self.pause_ms / 1000)

        if offset != length:
            raise ValueError(f"the body has only {offset} bytes")


Client = Callable[[Call], Awaitable[None]]


def encode(data: bytes) -> bytes:
    return bytes(BytesValue(value=data).SerializeToString())


def decode(message: bytes) -> bytes:
    return bytes(BytesValue.FromString(message).value)


class AnyMethod:
    """Handles every gRPC method, whose name describes the call."""

    def service(self, details: Any) -> Any:
        call = Call(*map(int, details.method.removeprefix("/twin/").split("-")))

        async def handle(request: AsyncIterable[bytes], _context: object) -> AsyncIterator[bytes]:
            print("request", details.method, flush=True)

            await asyncio.sleep(call.hold_ms / 1000)
            await call.verify(request, call.upload)
            async for part in call.body(call.download):
                yield part

        return grpc.stream_stream_rpc_method_handler(handle, decode, encode)


async def serve(address: str) -> None:
    server = grpc.aio.server(handlers=[AnyMethod()])
    server.add_insecure_port(address)

    await server.start()
    await server.wait_for_termination()


def connect_grpc(address: str) -> Client:
    channel = grpc.aio.insecure_channel(f"ipv4:{address}", options=[("grpc.enable_http_proxy", 0)])

    async def make(call: Call) -> None:
        response = channel.stream_stream(call.path(), encode, decode)(call.body(call.upload))
        await call.verify(response, call.download)

    return make


def connect_httpx(address: str) -> Client:
    client = httpx.AsyncClient(http1=False, http2=True, timeout=None, trust_env=False)

    async def make(call: Call) -> None:
        # One piece, as most programs pass it.
        body = b"".join([part async for part in call.body(call.upload)])
        async with client.stream("POST", f"http://{address}{call.path()}", content=body) as response:
            await call.verify(response.aiter_bytes(CHUNK), call.download)

    return make


async def main() -> None:
    command, protocol, address = sys.argv[1:4]
    if command == "serve":
        await serve(address)
        return

    rounds, calls, upload, download, hold_ms, pause_ms, warm_ups = map(int, sys.argv[4:])
    client = connect_grpc(address) if protocol == "grpc" else connect_httpx(address)
    for number in range(warm_ups):
        await client(Call(number, upload, download))

    for _ in range(rounds):
        await asyncio.gather(*(client(Call(number, upload, download, hold_ms, pause_ms)) for number in range(calls)))


asyncio.run(main())
