"""The built packages in other people's projects, with the recipes of the guides. `make clients` runs this file."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from gossip_grpc import __version__, testing
from tests.stock_clients import surface
from tests.stock_clients.shops import BUILD_TIMEOUT, ROOT, build_java_library, build_typescript_library, run_build

PROJECTS = Path(__file__).with_name("projects")
MAVEN = "mvn", "--batch-mode", "--quiet", f"-Dgossip.version={__version__}"
JAVA = "java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"


@pytest.fixture(autouse=True)
def _node(monkeypatch):
    """The node is also the instance of the gRPC service that the recipes call."""
    with testing.cluster(1) as [node]:
        node.renew("inventory", int(node.client_address.rpartition(":")[2]), address="127.0.0.1", ttl=3600)
        monkeypatch.setenv("GOSSIP_ADDRESS", node.client_address)
        yield


@pytest.fixture(autouse=True)
def _command(monkeypatch):
    """The projects' unit tests start nodes of their own."""
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)


def copy_project(name, language, directory):
    """Copy a project, and insert the code from the guide's section "Recipes" and those after it."""
    guide = (ROOT / f"docs/{language}.md").read_text().split("\n## Recipes\n")[1]
    recipes = "".join(re.findall(rf"```{language}\n(.*?)```", guide, re.DOTALL))

    def insert_recipes(source, target):
        Path(target.removesuffix(".txt")).write_text(Path(source).read_text().replace("// RECIPES", recipes))

    shutil.copytree(PROJECTS / name, directory, copy_function=insert_recipes, dirs_exist_ok=True)


def read_output(directory, *command):
    return subprocess.check_output(command, cwd=directory, text=True, timeout=BUILD_TIMEOUT).splitlines()


@pytest.mark.parametrize("project", ["esbuild", "nestjs", "vitest"])
def test_the_npm_package_passes_the_tests_of_a_project(project, tmp_path):
    copy_project(project, "typescript", tmp_path)
    run_build(build_typescript_library(), "npm", "pack", "--silent", "--ignore-scripts", "--pack-destination", tmp_path)
    run_build(tmp_path, "npm", "install", "--no-audit", "--prefer-offline", *tmp_path.glob("*.tgz"))
    run_build(tmp_path, "npm", "test")


def test_spring_boot_runs_the_recipes_beside_protobuf_3(tmp_path):
    build_java_library()
    copy_project("spring", "java", tmp_path)
    run_build(tmp_path, *MAVEN, "package")
    assert "3 true orders/7" in read_output(tmp_path, *JAVA, "-jar", "target/app.jar")


def test_a_shaded_jar_runs_with_protobuf_4_or_names_the_remedy(tmp_path):
    build_java_library()
    copy_project("shaded", "java", tmp_path)
    run_build(tmp_path, *MAVEN, "package")
    command = *JAVA, "-cp", "target/app.jar", "App"
    assert read_output(tmp_path, *command) == ["value 4"]

    oldest = re.search(r"with (4[.\d]+) or newer", (ROOT / "docs/java.md").read_text())[1]
    artifact = f"-Dartifact=com.google.protobuf:protobuf-java:{oldest}"
    run_build(tmp_path, *MAVEN, "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy", artifact)
    [runtime] = tmp_path.glob("target/dependency/*.jar")
    assert read_output(tmp_path, *JAVA, "-cp", f"{runtime}:target/app.jar", "App") == ["value 4"]

    overwritten = Path("META-INF/services/io.grpc.NameResolverProvider")  # as by another order of dependencies
    (tmp_path / overwritten.parent).mkdir(parents=True)
    (tmp_path / overwritten).touch()
    run_build(tmp_path, "jar", "--update", "--file", "target/app.jar", overwritten)
    failed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=BUILD_TIMEOUT, check=False)
    assert "ServicesResourceTransformer" in failed.stderr


def test_the_java_library_passes_the_tests_that_need_a_node():
    library = ROOT / "clients/java"
    build_java_library()
    run_build(library, *MAVEN, "surefire:test", "-Dtest=CatalogTest")
    report = (library / "target/surefire-reports/io.gossip.client.CatalogTest.txt").read_text()
    assert "Failures: 0, Errors: 0, Skipped: 0" in report


def test_the_java_unit_test_of_the_guide_passes(tmp_path):
    build_java_library()
    copy_project("junit", "java", tmp_path)
    run_build(tmp_path, *MAVEN, "test")
    assert "Tests run: 1, Failures: 0, Errors: 0" in (tmp_path / "target/surefire-reports/ShopTest.txt").read_text()


def test_the_go_unit_test_of_the_guide_passes(tmp_path):
    copy_project("go", "go", tmp_path)
    assert "PASS" in read_output(ROOT, "go", "test", "-v", tmp_path / "shop_test.go")


def test_the_go_recipes_run(tmp_path):
    copy_project("go", "go", tmp_path)
    assert read_output(ROOT, "go", "run", tmp_path / "main.go") == ["3 true orders/7 <nil>"]


@pytest.mark.parametrize(
    ("language", "build", "list_names"),
    [
        ("typescript", build_typescript_library, surface.list_typescript),
        ("java", build_java_library, surface.list_java),
    ],
)
def test_no_public_name_is_lost_or_unlisted(language, build, list_names):
    build()
    path = surface.FOLDER / f"{language}.txt"
    frozen, names = set(path.read_text().splitlines()), list_names(ROOT / "clients" / language)
    assert not frozen - names, "released programs need these"
    assert not names - frozen, "\n".join([f"add these lines to {path}:", *sorted(names - frozen)])
