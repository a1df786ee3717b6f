"""Clones a VM with one call. The cluster finishes the clone if this program ends early."""

import sys

import grpc

from cluster import CALL_SECONDS, Cluster, Refused, common_options
from sdm.v1 import common_pb2, vm_pb2
from sdm.v1.vm_pb2_grpc import VmServiceStub


def main() -> None:
    parser = common_options(__doc__)
    parser.add_argument("vm", help="the VM to clone")
    parser.add_argument("names", nargs="+", help="name of each clone")
    arguments = parser.parse_args()

    cluster = Cluster(arguments.endpoints.split(","), arguments.tls_dir)
    request = vm_pb2.CloneVmRequest(
        header=common_pb2.MutationHeader(request_id=arguments.request_id, initiator="clone_vm.py"),
        vm=arguments.vm,
        names=arguments.names,
    )
    started = cluster.call(lambda channel: VmServiceStub(channel).CloneVm(request, timeout=CALL_SECONDS))
    cluster.wait(started.transaction.id)
    print(f"created {', '.join(arguments.names)}")


if __name__ == "__main__":
    try:
        main()
    except (Refused, grpc.RpcError, OSError) as error:
        sys.exit(f"error: {error}")
