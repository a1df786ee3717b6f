"""What the examples share: mutual TLS, failover, refusals, transactions and locks. See docs/reference/api.md."""

import argparse
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import grpc
from google.rpc.error_details_pb2 import ErrorInfo, PreconditionFailure
from grpc_status import rpc_status

from sdm.v1 import common_pb2, lock_pb2, transaction_pb2
from sdm.v1.lock_pb2_grpc import LockServiceStub
from sdm.v1.transaction_pb2_grpc import TransactionServiceStub

T = TypeVar("T")

# A member waits up to 8 s for a leader before it answers.
CALL_SECONDS = 10
# Long enough for several elections.
RETRY_SECONDS = 30
# Every member's certificate has this name, and no worker's certificate has it.
MEMBER_NAME = "member.sdm.internal"


class Refused(Exception):
    """The cluster refused a request, or a transaction failed. Programs match `refusal.reason`."""

    def __init__(self, refusal: common_pb2.Refusal) -> None:
        lines = [f"{refusal.message} [{refusal.reason}]"]
        lines += [f"blocked by {blocker.kind} {blocker.id}: {blocker.description}" for blocker in refusal.blockers]
        super().__init__("\n".join([*lines, f"hint: {refusal.hint}"]))
        self.refusal = refusal


def refusal_in(error: grpc.RpcError) -> common_pb2.Refusal | None:
    """Reads the error details. Without them the error is from the transport, and the request may have been applied."""
    status = rpc_status.from_call(error) if isinstance(error, grpc.Call) else None
    if status is None:
        return None
    info, failure = ErrorInfo(), PreconditionFailure()
    for detail in status.details:
        detail.Unpack(info)
        detail.Unpack(failure)
    if info.domain != "sdm":
        return None
    blockers = [common_pb2.Blocker(kind=v.type, id=v.subject, description=v.description) for v in failure.violations]
    return common_pb2.Refusal(reason=info.reason, message=status.message, hint=info.metadata["hint"], blockers=blockers)


class Cluster:
    """Sends each call to the members in turn, until one serves it."""

    def __init__(self, endpoints: list[str], identity: Path) -> None:
        credentials = grpc.ssl_channel_credentials(
            root_certificates=(identity / "ca.pem").read_bytes(),
            private_key=(identity / "key.pem").read_bytes(),
            certificate_chain=(identity / "cert.pem").read_bytes(),
        )
        options = [("grpc.ssl_target_name_override", MEMBER_NAME), ("grpc.enable_http_proxy", 0)]
        self.channels = [grpc.secure_channel(endpoint, credentials, options) for endpoint in endpoints]

    def call(self, send: Callable[[grpc.Channel], T]) -> T:
        """`send` may run several times, so it must send the same request id or sequence number each time."""
        give_up = time.monotonic() + RETRY_SECONDS
        while True:
            try:
                return send(self.channels[0])
            except grpc.RpcError as error:
                refusal = refusal_in(error)
                if refusal is not None and error.code() != grpc.StatusCode.UNAVAILABLE:
                    raise Refused(refusal) from error
                if time.monotonic() > give_up:
                    raise
            self.channels.append(self.channels.pop(0))
            time.sleep(0.1)

    def wait(self, transaction_id: str) -> transaction_pb2.Outcome:
        """Returns the outcome of a transaction once it has committed."""
        request = transaction_pb2.WatchTransactionRequest(id=transaction_id)

        def watch(channel: grpc.Channel) -> transaction_pb2.Transaction:
            last = transaction_pb2.Transaction()
            try:
                for update in TransactionServiceStub(channel).WatchTransaction(request, timeout=CALL_SECONDS):
                    last = update.transaction
            except grpc.RpcError as error:
                # A task can take hours, so the deadline only shows that a member has stopped answering.
                if not last.id or error.code() != grpc.StatusCode.DEADLINE_EXCEEDED:
                    raise
            return last

        transaction = self.call(watch)
        while transaction.phase not in ("committed", "aborted", "refused"):
            transaction = self.call(watch)
        if transaction.phase != "committed":
            raise Refused(transaction.refusal)
        return transaction.outcome

    @contextmanager
    def lock(self, resource: str) -> Iterator[str]:
        """Holds an exclusive lock and yields its fencing token. Work that outlasts the lease must call KeepAlive."""
        opening = lock_pb2.OpenSessionRequest(label="example", ttl_ms=60_000, nonce=str(uuid.uuid4()))
        session = self.call(lambda channel: LockServiceStub(channel).OpenSession(opening, timeout=CALL_SECONDS)).session
        try:
            resources = [lock_pb2.LockedResource(resource=resource, mode="X")]
            acquire = lock_pb2.AcquireRequest(session=session, sequence=1, resources=resources, wait_ms=1000)
            yield self.call(lambda channel: LockServiceStub(channel).Acquire(acquire, timeout=CALL_SECONDS)).token
        finally:
            # This releases the lock, even one that was granted after a timeout.
            close = lock_pb2.CloseSessionRequest(session=session)
            self.call(lambda channel: LockServiceStub(channel).CloseSession(close, timeout=CALL_SECONDS))


def common_options(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--endpoints", required=True, help="comma-separated HOST:PORT addresses of members")
    parser.add_argument("--tls-dir", required=True, type=Path, help="directory with ca.pem, cert.pem and key.pem")
    parser.add_argument("--request-id", default=str(uuid.uuid4()), help="UUID that makes a repeated run safe")
    return parser
