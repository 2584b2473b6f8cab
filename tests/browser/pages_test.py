"""Tests the HTML report of a comparison and the live report of a run in a browser.

TACIT_PROGRAM names the executable. Screenshots are saved in TACIT_PICTURES.
"""

import os
import pathlib
import subprocess
import sys
import tempfile
import time
import unittest

import browser

PROGRAM = os.environ["TACIT_PROGRAM"]
PICTURES = pathlib.Path(os.environ.get("TACIT_PICTURES", tempfile.gettempdir()))
METHODS = ("parallel", "local", "gossip-aga")

CURVES = (
    "return [...document.querySelectorAll('[data-plot]')].map(f => "
    "f.querySelectorAll('.series:not(.raw)').length)"
)
# Returns the smallest rendered text height.
MIN_TEXT_HEIGHT = """return Math.min(...[...document.querySelectorAll('svg text, td, th, p, dd')]
    .filter(e => e.checkVisibility() && e.textContent.trim())
    .map(e => e.getBoundingClientRect().height))"""


def tacit(directory, *args):
    subprocess.run(
        [PROGRAM, *args], cwd=directory, check=True, capture_output=True, text=True, timeout=120
    )


class BrowserTestCase(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        PICTURES.mkdir(parents=True, exist_ok=True)
        cls.tmp = tempfile.TemporaryDirectory()
        cls.directory = pathlib.Path(cls.tmp.name)
        cls.addClassCleanup(cls.tmp.cleanup)
        cls.browser = browser.Browser(PICTURES)
        cls.addClassCleanup(cls.browser.close)

    def open(self, page, width=1280):
        self.browser.requests()
        self.browser.open(page.as_uri(), width)

    def tearDown(self):
        self.assertEqual(self.browser.console_messages(), [])


class Report(BrowserTestCase):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        tacit(
            cls.directory,
            "compare",
            *METHODS,
            "--steps",
            "200",
            "--nodes",
            "4",
            "--seeds",
            "2",
            "--out",
            "compare",
        )
        cls.page = cls.directory / "compare" / "report.html"

    def test_loads_no_external_resources(self):
        self.open(self.page)
        self.assertEqual(self.browser.requests(), [self.page.as_uri()])

    def test_plots_every_method_and_log_record(self):
        self.open(self.page)
        curves = self.browser.run(CURVES)
        self.assertGreaterEqual(len(curves), 6)
        self.assertEqual(set(curves[:3]), {len(METHODS)})
        points = "return document.querySelector('[data-plot] .series').dataset.points"
        self.assertEqual(self.browser.run(points), "101")

    def test_methods_can_be_switched_off(self):
        self.open(self.page)
        self.browser.run("document.querySelector('[data-line=\"1\"]').click()")
        self.assertEqual(set(self.browser.run(CURVES)[:3]), {len(METHODS) - 1})

    def test_axes_can_be_changed(self):
        self.open(self.page)
        label = (
            "return [...document.querySelectorAll('[data-plot] text')].some(t => t.textContent "
            "=== arguments[0])"
        )
        self.assertFalse(self.browser.run(label, "steps"))
        self.browser.run("document.querySelectorAll('[name=x-axis]')[1].click()")
        self.assertTrue(self.browser.run(label, "steps"))
        path = "return document.querySelector('[data-plot] .series').getAttribute('d')"
        before = self.browser.run(path)
        self.browser.run("document.querySelector('[data-plot] button').click()")
        self.assertNotEqual(self.browser.run(path), before)

    def test_values_can_be_read_by_pointer_and_by_keyboard(self):
        self.open(self.page)
        tip = (
            "const t = document.querySelector('[data-plot] .tip'); "
            "return t.hidden ? '' : t.textContent"
        )
        self.assertEqual(self.browser.run(tip), "")
        self.browser.run("""const svg = document.querySelector('[data-plot] > svg'),
                box = svg.getBoundingClientRect();
            svg.dispatchEvent(new PointerEvent('pointermove',
                {clientX: box.left + box.width / 2, bubbles: true}))""")
        for method in METHODS:
            self.assertIn(method, self.browser.run(tip))
        before = self.browser.run(tip)
        self.browser.run("""const svg = document.querySelector('[data-plot] > svg'); svg.focus();
            svg.dispatchEvent(new KeyboardEvent('keydown', {key: 'ArrowRight', bubbles: true}))""")
        self.assertNotEqual(self.browser.run(tip), before)

    def test_tables_can_be_sorted(self):
        self.open(self.page)
        column = (
            "return [...document.querySelectorAll('.sortable tbody tr')].map(r => "
            "parseFloat(r.cells[7].textContent))"
        )
        for order in (1, -1):
            self.browser.run("document.querySelectorAll('.sortable th button')[7].click()")
            values = self.browser.run(column)
            self.assertEqual(values, sorted(values, reverse=order < 0))

    def test_is_legible_on_all_media(self):
        for name, width, kind, scheme in (
            ("phone", 360, "", "light"),
            ("wide", 1920, "", "light"),
            ("dark", 1280, "", "dark"),
            ("print", 794, "print", "light"),
        ):
            with self.subTest(name):
                self.browser.media(kind, scheme)
                self.open(self.page, width)
                self.browser.fit()
                self.assertLessEqual(
                    self.browser.run("return document.documentElement.scrollWidth"), width
                )
                self.assertGreaterEqual(self.browser.run(MIN_TEXT_HEIGHT), 11)
                self.browser.screenshot(f"report-{name}.png")
        self.browser.media()

    def test_works_without_javascript(self):
        self.browser.enable_scripts(False)
        self.open(self.page)
        self.browser.screenshot("report-without-scripts.png", full_page=False)
        self.browser.enable_scripts(True)
        self.assertEqual(set(self.browser.run(CURVES)[:3]), {len(METHODS)})

    def test_escapes_html_in_names(self):
        name = "<img src=x onerror=\"document.title='caught'\">&'"
        (self.directory / f"{name}.toml").write_text(
            'schedule = "every(5)"\ndescription = "</pre><script>document.title=1</script>"\n'
        )
        tacit(
            self.directory, "run", "--method", f"{name}.toml", "--steps", "50", "--out", "hostile"
        )
        self.open(self.directory / "hostile" / "report.html")
        self.assertIn(
            "<img src=x", self.browser.run("return document.querySelector('h1').textContent")
        )
        self.assertIn("<img src=x", self.browser.run("return document.title"))


class LiveReport(BrowserTestCase):
    STATE = "return document.querySelector('.state').textContent"
    POINTS = "return +document.querySelector('[data-plot] .series')?.dataset.points"

    def wait_for(self, predicate, seconds=30):
        deadline = time.monotonic() + seconds
        while not predicate():
            self.assertLess(time.monotonic(), deadline, "timed out waiting for the page to update")
            time.sleep(0.1)

    def test_updates_during_run_and_persists_afterward(self):
        run = subprocess.Popen(
            [
                PROGRAM,
                "run",
                "--backend",
                "threads(nodes=2)",
                "--steps",
                "40000000",
                "--log-every",
                "4000",
                "--out",
                "live",
                "--serve",
                "0",
            ],
            cwd=self.directory,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        self.addCleanup(run.kill)
        url = run.stderr.readline().split()[-1]
        self.browser.open(url)
        self.wait_for(lambda: (self.browser.run(self.POINTS) or 0) >= 3)
        self.browser.run("document.querySelectorAll('[name=x-axis]')[1].click()")
        before = self.browser.run(self.POINTS)
        self.wait_for(lambda: self.browser.run(self.POINTS) > before)
        self.assertTrue(
            self.browser.run("return document.querySelectorAll('[name=x-axis]')[1].checked")
        )
        self.browser.screenshot("live.png", full_page=False)
        run.terminate()
        run.communicate(timeout=30)
        self.wait_for(lambda: "has ended" in self.browser.run(self.STATE))
        self.assertIn(
            "was stopped at step",
            self.browser.run("return document.querySelector('.caveats').textContent"),
        )
        self.assertGreater(self.browser.run(self.POINTS), before)


if __name__ == "__main__":
    if browser.missing():
        print(f"skipped: missing {', '.join(browser.missing())}; run scripts/install-deps --pages")
        sys.exit(77)
    unittest.main()
