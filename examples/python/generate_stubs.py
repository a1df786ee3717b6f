"""Generates the typed Python package `sdm.v1` from the .proto files.

Usage: generate_stubs.py [DIRECTORY]. The default is the directory of this script.
"""

import subprocess
import sys
import sysconfig
from pathlib import Path


def main() -> None:
    here = Path(__file__).resolve().parent
    target = Path(sys.argv[1]) if len(sys.argv) > 1 else here
    package = target / "sdm" / "v1"
    package.mkdir(parents=True, exist_ok=True)
    for directory in (package, package.parent):
        (directory / "__init__.py").touch()
    protos = here.parents[1] / "proto"
    scripts = Path(sysconfig.get_path("scripts"))
    command = [sys.executable, "-m", "grpc_tools.protoc", f"--proto_path={protos}"]
    command += [f"--plugin={scripts / plugin}" for plugin in ("protoc-gen-mypy", "protoc-gen-mypy_grpc")]
    command += [f"--{kind}_out={target}" for kind in ("python", "grpc_python")]
    command += [f"--{kind}_out=quiet:{target}" for kind in ("mypy", "mypy_grpc")]
    subprocess.run([*command, *sorted(protos.glob("sdm/v1/*.proto"))], check=True)


if __name__ == "__main__":
    main()
