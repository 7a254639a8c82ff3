"""The files of a release start from an empty folder, and the documents' examples work against them.

Runs pip, Helm and Go, and hadolint for the Dockerfile.
"""

import hashlib
import json
import os
import platform
import re
import sys
import tarfile
import zipfile

import pytest

from rig import ROOT, chart, pages, processes, release, tools, web
from rig.processes import ports, until

pytestmark = pytest.mark.needs(*release.TOOLS)

SOURCE = f"https://github.com/{release.REPOSITORY}"
# The exit code of a command that reaches no node.
NO_NODE = 3


def only(folder, pattern):
    (path,) = folder.glob(pattern)
    return path


@pytest.fixture(scope="module")
def unpacked(release_files):
    """The folder from the release's archive."""
    folder = processes.folder() / "archive"
    with tarfile.open(only(release_files, f"*-linux-{release.ARCH}.tar.gz")) as archive:
        archive.extractall(folder, filter="data")
    return only(folder, "kvindex-*")


@pytest.fixture(scope="module")
def venv(release_files):
    """The `bin` folder of a new Python environment with the release's wheels."""
    folder = processes.folder() / "venv"
    processes.run(sys.executable, "-m", "venv", folder)
    wheels = [
        only(release_files, pattern)
        for pattern in (f"kvindex_cli-*{platform.machine()}.whl", "kvindex_client-*")
    ]
    processes.run(folder / "bin/pip", "install", *wheels, env=release.OFFLINE_PIP)
    return folder / "bin"


@pytest.fixture(scope="module")
def server(release_files, venv):
    """The address of a node from the release's image, to which the how-to page has pushed events."""
    image = processes.folder() / "image"
    address = f"127.0.0.1:{next(ports)}"
    with tarfile.open(
        only(release_files, f"kvindex-*-image-{release.ARCH}.tar")
    ) as archive:
        tarfile.open(fileobj=archive.extractfile("layer.tar")).extractall(
            image, filter="data"
        )
    process = processes.start(
        "node", image / "usr/local/bin/kvindex", "serve", "--listen", address
    )
    until("the node is ready", lambda: web.call(address, "/readyz"), process=process)
    env = {"KVINDEX_SERVER": address, "PATH": f"{venv}:{os.environ['PATH']}"}
    script = code_blocks("docs/engines/push-events.md", "sh", address)
    assert (
        '"matched_tokens":8,'
        in processes.run("bash", "-ec", script, env=env, cwd=processes.folder()).stdout
    )
    return address


def code_blocks(page, language, address):
    blocks = pages.code_blocks((ROOT / page).read_text(), language)
    return "".join(blocks).replace("127.0.0.1:9590", address)


def assert_prints_the_match(*command):
    # The examples use the clients' default deadlines, which a busy machine may miss.
    def prints_match():
        return (
            "engine-0: 8 tokens cached, live"
            in processes.run(*command, check=False).stdout.splitlines()
        )

    until("the example prints the match", prints_match)


def test_each_file_has_its_checksum(release_files):
    lines = (release_files / "SHA256SUMS").read_text().splitlines()
    files = (path for path in release_files.iterdir() if path.name != "SHA256SUMS")
    assert set(lines) == {
        f"{hashlib.sha256(path.read_bytes()).hexdigest()}  {path.name}"
        for path in files
    }


def test_the_binary_needs_no_environment(unpacked):
    binary = unpacked / "kvindex"
    assert processes.run("env", "-i", binary, "--version").stdout.startswith("kvindex ")


def test_the_bill_of_materials_describes_the_binary(release_files, unpacked):
    bill = json.loads(only(release_files, f"*-{release.ARCH}.cdx.json").read_text())
    binary = (unpacked / "kvindex").read_bytes()
    assert (
        bill["metadata"]["component"]["hashes"][0]["content"]
        == hashlib.sha256(binary).hexdigest()
    )
    licences = {
        component["name"]: component["licenses"] for component in bill["components"]
    }
    assert licences["tokio"] == [{"expression": "MIT"}]
    assert "zeromq-src" in licences and "proptest" not in licences
    assert licences["libzmq"] == [{"expression": "LGPL-3.0-or-later"}]
    assert licences["glibc"] == [{"expression": "LGPL-2.1-or-later"}]


def test_archive_wheel_and_image_have_a_notice_for_each_component(
    release_files, unpacked
):
    name = "THIRD-PARTY-NOTICES"
    notices = (unpacked / name).read_bytes()
    with zipfile.ZipFile(only(release_files, f"*{platform.machine()}.whl")) as wheel:
        (path,) = (path for path in wheel.namelist() if path.endswith(name))
        assert wheel.read(path) == notices
    with tarfile.open(only(release_files, f"*-image-{release.ARCH}.tar")) as image:
        layer = tarfile.open(fileobj=image.extractfile("layer.tar"))
        assert layer.extractfile(f"usr/share/doc/kvindex/{name}").read() == notices

    lines = {line.strip() for line in notices.decode().splitlines()}
    bill = json.loads(only(release_files, f"*-{release.ARCH}.cdx.json").read_text())
    assert {f"{one['name']} {one['version']}" for one in bill["components"]} <= lines
    assert {"GNU LESSER GENERAL PUBLIC LICENSE", "Version 2.1, February 1999"} <= lines


def test_the_images_user_can_run_the_binary_and_write_its_data(release_files):
    with tarfile.open(
        only(release_files, f"kvindex-*-image-{release.ARCH}.tar")
    ) as archive:
        (manifest,) = json.load(archive.extractfile("manifest.json"))
        user = json.load(archive.extractfile(manifest["Config"]))["config"]["User"]
        files = {
            file.name: file
            for file in tarfile.open(fileobj=archive.extractfile("layer.tar"))
        }
    data = files["var/lib/kvindex"]
    assert f"{data.uid}:{data.gid}" == user != "0:0"
    assert files.pop("tmp").mode == 0o1777, "the demo needs a temporary folder"
    for file in files.values():
        is_document = file.isfile() and file.name.startswith("usr/share/")
        assert file.mode == (0o644 if is_document else 0o755)


@pytest.mark.needs(tools.HADOLINT)
def test_the_dockerfile_passes_hadolint():
    processes.run(tools.HADOLINT / "bin/hadolint", ROOT / "Dockerfile")


def test_the_dockerfiles_image_starts_like_the_releases(release_files):
    """The chart and the compose files must work with either image."""
    with tarfile.open(
        only(release_files, f"kvindex-*-image-{release.ARCH}.tar")
    ) as archive:
        (manifest,) = json.load(archive.extractfile("manifest.json"))
        config = json.load(archive.extractfile(manifest["Config"]))["config"]
    assert {
        f"USER {config['User']}",
        f"EXPOSE {' '.join(config['ExposedPorts'])}",
        f"ENTRYPOINT {json.dumps(config['Entrypoint'])}",
        f"CMD {json.dumps(config['Cmd'])}",
    } <= set((ROOT / "Dockerfile").read_text().splitlines())


def test_the_wheel_runs_the_demo_in_an_empty_folder(venv, folder):
    processes.run(venv / "kvindex", "demo", cwd=folder)


@pytest.mark.needs(tools.NAME_SOURCES)
@pytest.mark.parametrize(
    "sources",
    ["files dns", "files dns myhostname", "files mdns4_minimal [NOTFOUND=return] dns"],
)
def test_name_lookups_load_no_library_of_the_host(unpacked, folder, sources):
    (folder / "nsswitch.conf").write_text(f"hosts: {sources}\n")
    isolated = ["unshare", "--map-root-user", "--net", "--mount", "--uts", "sh", "-ec"]
    script = (
        'hostname node.test; mount --bind nsswitch.conf /etc/nsswitch.conf; exec "$@"'
    )
    libraries = {
        str(path.parent) for path in tools.NAME_SOURCES.folder.rglob("libnss_*")
    }
    env = {"LD_LIBRARY_PATH": ":".join(libraries)}

    def exit_code(host):
        command = [
            unpacked / "kvindex",
            "workers",
            "--timeout=1s",
            f"--server={host}:1",
        ]
        return processes.run(
            *isolated, script, "-", *command, env=env, cwd=folder, check=False
        ).returncode

    for name in "localhost", "node.test", "engine.invalid":
        assert exit_code(name) == NO_NODE, name


@pytest.mark.needs(tools.PUBLISHING)
def test_the_workflows_pass_actionlint():
    processes.run(
        tools.PUBLISHING / "bin/actionlint", *ROOT.glob(".github/workflows/*")
    )


@pytest.mark.needs(tools.PUBLISHING)
def test_wheels_and_notes_can_be_read_outside_the_repository(release_files):
    texts = [only(release_files, "*-notes.md").read_text()]
    for path in release_files.glob("*.whl"):
        processes.run(tools.PUBLISHING / "bin/twine", "check", "--strict", path)
        (info,) = (
            entry
            for entry in zipfile.Path(path).iterdir()
            if entry.name.endswith(".dist-info")
        )
        assert (info / "licenses/LICENSE").exists()
        texts.append((info / "METADATA").read_text())
        assert f"Project-URL: Repository, {SOURCE}\n" in texts[-1]
        assert "pip install ." not in texts[-1]
    for link in re.findall(r"\]\(([^)#]+)", "".join(texts)):
        assert link.startswith("https://")
        if in_source := re.fullmatch(f"{SOURCE}/blob/[^/]+/(.*)", link):
            assert (ROOT / in_source[1]).exists(), link


@pytest.fixture(scope="module")
def published(release_files):
    """The image's name in a registry on loopback, to which image and chart were published twice."""
    return release.publish(release_files, *["image", "chart"] * 2)


@pytest.mark.needs(tools.PUBLISHING)
def test_the_published_image_has_the_binary_of_each_architecture(
    release_files, published, folder
):
    for path in release_files.glob("*-linux-*.tar.gz"):
        name = path.name.removesuffix(".tar.gz")
        version, arch = name.removeprefix("kvindex-").split("-linux-")
        pulled = folder / f"{arch}.tar"
        processes.run(
            release.CRANE,
            "export",
            f"--platform=linux/{arch}",
            f"{published}:{version}",
            pulled,
        )
        with tarfile.open(pulled) as image, tarfile.open(path) as archive:
            binary = archive.extractfile(f"{name}/kvindex").read()
            assert image.extractfile("usr/local/bin/kvindex").read() == binary


@pytest.mark.needs(tools.PUBLISHING)
def test_the_published_chart_knows_its_image_and_its_runbook(published):
    flags = [
        "--plain-http",
        "--kube-version=1.33.0",
        "--set=monitoring.prometheusRule.enabled=true",
        chart.SELECTOR,
    ]
    rendered = processes.run(
        chart.HELM, "template", "kvindex", f"oci://{published}/charts/kvindex", *flags
    ).stdout
    assert f"ghcr.io/{release.REPOSITORY.lower()}:" in rendered
    runbooks = re.findall(r"runbook_url: (.*)", rendered)
    assert runbooks and all(url.startswith(f"{SOURCE}/blob/") for url in runbooks)


def test_the_python_example(venv, server):
    assert_prints_the_match(
        venv / "python", ROOT / "python/examples/quick_start.py", server
    )


def test_the_rust_example(server):
    assert_prints_the_match(ROOT / "target/debug/examples/quick_start", server)


@pytest.mark.needs(tools.GO)
def test_the_go_example(server, folder):
    (folder / "main.go").write_text(
        code_blocks("docs/use/query-from-go.md", "go", server)
    )
    env = {"CGO_ENABLED": 0, "GOCACHE": tools.GO / "cache", "HOME": folder}
    processes.run(
        tools.GO / "bin/go", "build", "-o", "example", "main.go", env=env, cwd=folder
    )
    assert_prints_the_match(folder / "example", server)
