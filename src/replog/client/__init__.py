"""The Python client. It imports nothing else of the project, so it installs without the server.

clients      `Client` and `AsyncClient`; start here
operations   the logic of each call, shared by both clients
retry        retries, the choice of node, and deadlines
responses    decides whether a response is final or should be retried
connections  the HTTP transport
pagination   reads the log in pages, and follows it
producers    `Producer` and `AsyncProducer`, which batch appends
batching     the queue in which a producer's appends wait
arguments    converts messages and keys
times        converts times and ages
consumer/    `consume`: leases, offsets and failed entries
wire         request and result types
errors       the public exceptions
"""

from replog.client.clients import AsyncClient, Client
from replog.client.errors import (
    ClientError,
    ClosedError,
    DamagedError,
    DiskFullError,
    InDoubtError,
    InternalError,
    KeyReusedError,
    LogFoundElsewhereError,
    NoQuorumError,
    NotAllowedError,
    NotANodeError,
    NotFreshError,
    NotSentError,
    NotTheMasterError,
    OtherLogError,
    OverloadedError,
    PreconditionFailedError,
    Problem,
    ProblemError,
    RequestError,
    StoppingError,
    SupersededError,
    TooLargeError,
    TrimmedError,
    UnavailableError,
    UnknownIdError,
    UnreachableError,
)
from replog.client.producers import AsyncProducer, AsyncTicket, Producer, Ticket
from replog.client.wire import (
    Ack,
    Acks,
    Appended,
    AppendedMany,
    Consumer,
    Entry,
    Level,
    NodeStatus,
    SecondaryStatus,
    Status,
    Topic,
    WriteConcern,
)

__all__ = [
    "Ack",
    "Acks",
    "Appended",
    "AppendedMany",
    "AsyncClient",
    "AsyncProducer",
    "AsyncTicket",
    "Client",
    "ClientError",
    "ClosedError",
    "Consumer",
    "DamagedError",
    "DiskFullError",
    "Entry",
    "InDoubtError",
    "InternalError",
    "KeyReusedError",
    "Level",
    "LogFoundElsewhereError",
    "NoQuorumError",
    "NodeStatus",
    "NotANodeError",
    "NotAllowedError",
    "NotFreshError",
    "NotSentError",
    "NotTheMasterError",
    "OtherLogError",
    "OverloadedError",
    "PreconditionFailedError",
    "Problem",
    "ProblemError",
    "Producer",
    "RequestError",
    "SecondaryStatus",
    "Status",
    "StoppingError",
    "SupersededError",
    "Ticket",
    "TooLargeError",
    "Topic",
    "TrimmedError",
    "UnavailableError",
    "UnknownIdError",
    "UnreachableError",
    "WriteConcern",
]
