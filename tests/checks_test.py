"""Tests check-layers, check-docs and the setup scripts on small generated source trees."""

import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import unittest

SCRIPTS = pathlib.Path(__file__).resolve().parent.parent / "scripts"


class Tree(unittest.TestCase):
    def setUp(self):
        self.directory = tempfile.TemporaryDirectory()
        self.addCleanup(self.directory.cleanup)
        self.root = pathlib.Path(self.directory.name)

    def write(self, name, text, mode=0o644):
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(mode)

    def check(self, script, *arguments):
        result = subprocess.run(
            [sys.executable, SCRIPTS / script, *(arguments or [self.root])],
            capture_output=True,
            text=True,
        )
        return result.returncode, result.stderr


class Layers(Tree):
    def test_accepts_includes_of_lower_layers(self):
        self.write(
            "src/runtime/backends/tcp/tcp.cpp",
            '#include "backends/backend.h"\n#include "base/error.h"\n',
        )
        self.assertEqual(self.check("check-layers")[0], 0)

    def test_rejects_higher_sibling_and_unknown_layers(self):
        for other in ("session", "backends", "unknown"):
            self.write("src/runtime/algorithms/compression/topk.cpp", f'#include "{other}/x.h"\n')
            code, output = self.check("check-layers")
            self.assertEqual(code, 1)
            self.assertIn(f"topk.cpp: algorithms must not include {other}", output)


class Pages(Tree):
    def setUp(self):
        super().setUp()
        self.write("program", '#!/bin/sh\n[ "$1" = fine ] && exit 0\nexit 2\n', 0o755)

    def page(self, text):
        self.write("README.md", text)
        return self.check("check-docs", self.root / "program", self.root / "README.md")

    def test_commands_must_succeed(self):
        self.assertEqual(self.page("```sh\ntacit fine  # a remark\ngit clone x\n```\n")[0], 0)
        self.assertEqual(self.page("```sh\ntacit wrong\n```\n")[0], 1)

    def test_commands_marked_fails_must_fail(self):
        self.assertEqual(self.page("```sh fails\ntacit wrong\n```\n")[0], 0)
        self.assertEqual(self.page("```sh fails\ntacit fine\n```\n")[0], 1)

    def test_named_blocks_are_written_to_files(self):
        self.write("program", '#!/bin/sh\ngrep -q "^a ring$" "$1" || exit 2\n', 0o755)
        self.assertEqual(self.page("```text my.txt\na ring\n```\n```sh\ntacit my.txt\n```\n")[0], 0)
        self.assertEqual(self.page("```text\na ring\n```\n```sh\ntacit my.txt\n```\n")[0], 1)

    def test_a_check_of_commands_must_run_one(self):
        self.assertIn("no command was run", self.page("```bash\ntacit fine\n```\n")[1])
        self.assertEqual(self.check("check-docs", self.root / "README.md")[0], 0)

    def test_a_check_of_links_must_not_omit_commands(self):
        self.write("README.md", "```sh\ntacit fine\n```\n")
        self.assertIn(
            "`tacit fine` was not run", self.check("check-docs", self.root / "README.md")[1]
        )

    def test_scripts_and_links_must_exist(self):
        self.assertIn("scripts/none does not exist", self.page("```sh\nscripts/none\n```\n")[1])
        self.assertIn("broken link", self.page("[a](docs/none.md)\n")[1])


class Tidy(Tree):
    def test_selecting_no_file_is_an_error(self):
        self.assertEqual(
            self.check("check-tidy", "no-such-file"), (1, "no source file matches 'no-such-file'\n")
        )


class Packages(Tree):
    """Runs install-deps against a fake apt with no installed packages."""

    def installed(self, known, *arguments):
        self.write("scripts/install-deps", (SCRIPTS / "install-deps").read_text(), 0o755)
        self.write("build/tools/promtool", "", 0o755)
        self.write("bin/dpkg-query", "#!/bin/sh\nexit 1\n", 0o755)
        self.write("bin/sudo", '#!/bin/sh\nexec "$@"\n', 0o755)
        self.write(
            "bin/apt-cache",
            f'#!/bin/sh\ncase " {known} " in *" $2 "*) echo "  Candidate: 1" ;; esac\n',
            0o755,
        )
        self.write("bin/apt-get", '#!/bin/sh\necho "$@" >>"$0.log"\n', 0o755)
        environment = {
            **os.environ,
            "PATH": f"{self.root}/bin:{os.environ['PATH']}",
            "TACIT_DEPS": "",
        }
        result = subprocess.run(
            [self.root / "scripts/install-deps", *arguments],
            env=environment,
            capture_output=True,
            text=True,
        )
        self.assertEqual(result.returncode, 0, result.stderr)
        return (self.root / "bin/apt-get.log").read_text().split(), result.stdout

    def test_uses_the_package_names_of_the_release(self):
        for known, other in (
            ("chromium chromium-driver", "chromium-browser"),
            ("chromium-browser chromium-chromedriver", "chromium-driver"),
        ):
            with self.subTest(known):
                arguments = self.installed(known, "--pages")[0]
                self.assertLessEqual(set(known.split()), set(arguments))
                self.assertNotIn(other, arguments)
                (self.root / "bin/apt-get.log").unlink()

    def test_skips_optional_packages_that_the_release_lacks(self):
        arguments, output = self.installed("clang", "--dev")
        self.assertNotIn("libtorch-dev", arguments)
        self.assertIn("libtorch-dev is not available", output)


class MissingPython(Tree):
    """Runs the README's commands with a PATH that has no Python."""

    def setUp(self):
        super().setUp()
        shutil.copytree(SCRIPTS, self.root / "scripts")
        for name in (".python-version", "pyproject.toml"):
            shutil.copy(SCRIPTS.parent / name, self.root)
        self.write("scripts/install-deps", '#!/bin/sh\n: >"$0.ran"\n', 0o755)
        (self.root / "bin").mkdir()
        for name in ("bash", "dirname", "mkdir", "sed", "cat", "tail", "nproc", "uname"):
            (self.root / "bin" / name).symlink_to(shutil.which(name))

    def assert_stops_with_the_remedy(self):
        for script in ("quickstart", "test"):
            with self.subTest(script):
                result = subprocess.run(
                    [self.root / "scripts" / script],
                    env={"PATH": str(self.root / "bin")},
                    capture_output=True,
                    text=True,
                )
                self.assertEqual(result.returncode, 1, result.stderr)
                self.assertIn("Install that version", result.stdout)
                self.assertFalse((self.root / "scripts/install-deps.ran").exists())

    def test_stops_before_installing_packages_without_uv(self):
        self.assert_stops_with_the_remedy()

    def test_stops_before_installing_packages_if_uv_cannot_download_python(self):
        self.write("bin/uv", "#!/bin/sh\nexit 2\n", 0o755)
        self.assert_stops_with_the_remedy()


if __name__ == "__main__":
    unittest.main()
