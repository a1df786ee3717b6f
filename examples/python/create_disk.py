"""Creates a disk and locks it. See docs/reference/api.md."""

import sys

import grpc

from cluster import CALL_SECONDS, Cluster, Refused, common_options
from sdm.v1 import common_pb2, disk_pb2
from sdm.v1.disk_pb2_grpc import DiskServiceStub


def main() -> None:
    parser = common_options(__doc__)
    parser.add_argument("name", help="name of the new disk")
    parser.add_argument("--domain", required=True, help="storage domain of the new disk")
    arguments = parser.parse_args()

    cluster = Cluster(arguments.endpoints.split(","), arguments.tls_dir)
    request = disk_pb2.CreateDiskRequest(
        header=common_pb2.MutationHeader(request_id=arguments.request_id, initiator="create_disk.py"),
        name=arguments.name,
        domain=arguments.domain,
        size=1 << 30,
        format=disk_pb2.DISK_FORMAT_QCOW2,
    )
    created = cluster.call(lambda channel: DiskServiceStub(channel).CreateDisk(request, timeout=CALL_SECONDS))
    disk_id = cluster.wait(created.transaction.id).disk_id
    print(f"created disk {disk_id}")
    with cluster.lock(f"disk/{disk_id}") as token:
        print(f"locked it with token {token}")


if __name__ == "__main__":
    try:
        main()
    except (Refused, grpc.RpcError, OSError) as error:
        sys.exit(f"error: {error}")
