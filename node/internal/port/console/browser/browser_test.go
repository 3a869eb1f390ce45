package browser

import (
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/go-rod/rod"
	"github.com/go-rod/rod/lib/input"
	"github.com/go-rod/rod/lib/launcher"
	"github.com/go-rod/rod/lib/proto"
)

const (
	patience             = 2 * time.Minute
	wide, laptop, narrow = 1440, 1280, 390
	screenshots          = "../../../../../build/console/"
)

// markup is a key or label that would make an element if it were taken for HTML.
const markup = "<u>it's</u>"

// observer notes errors of the page, and counts the replicas that fly over the map.
const observer = `window.problems = []; window.flights = 0;
addEventListener('error', e => problems.push(e.message));
addEventListener('unhandledrejection', e => problems.push(String(e.reason)));
addEventListener('securitypolicyviolation', e => problems.push(e.violatedDirective));
new MutationObserver(all => all.forEach(m => m.addedNodes.forEach(n => flights += n.className === 'flight')))
  .observe(document, {childList: true, subtree: true});`

// overflowing returns the text of the first column whose content is wider than it is.
const overflowing = `() => [...document.querySelectorAll('.figures > *, .charts > *, .columns > *, .nodes > *, .events li > *, td, th')]
  .find(e => e.scrollWidth > e.clientWidth + 1)?.innerText ?? ''`

type tab struct {
	*rod.Page
	t *testing.T
}

// openTab starts a browser that resolves no names, and opens a page.
func openTab(t *testing.T, url string) tab {
	bin := os.Getenv("CHROMIUM")
	if bin == "" {
		var found bool
		if bin, found = launcher.LookPath(); !found {
			t.Fatal("no browser: install chromium, or set CHROMIUM to its path")
		}
	}
	l := launcher.New().Bin(bin).Leakless(false).NoSandbox(os.Geteuid() == 0).Set("disable-gpu").Set("disable-quic").
		Set("disable-component-update").Set("no-proxy-server").Set("hide-scrollbars").
		Set("host-resolver-rules", "MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
	control, err := l.Launch()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		l.Kill()
		l.Cleanup()
	})
	b := rod.New().ControlURL(control).WithPanic(func(err any) { t.Fatal(err) }).NoDefaultDevice().MustConnect()
	p := tab{b.MustIgnoreCertErrors(true).MustPage(), t} // the CA is the test's own
	p.MustEvalOnNewDocument(observer)
	p.resize(wide)
	p.prefer("dark")
	p.MustNavigate(url)
	return p
}

func eventually(t *testing.T, f func() error) {
	t.Helper()
	for end := time.Now().Add(patience); ; time.Sleep(200 * time.Millisecond) {
		err := f()
		if err == nil {
			return
		}
		if time.Now().After(end) {
			t.Fatal(err)
		}
	}
}

func (p tab) resize(width int) {
	p.MustSetViewport(width, 900, 1, false)
	p.MustEval(`() => new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))`)
}

// prefer sets the colour scheme of the system.
func (p tab) prefer(scheme string) {
	features := []*proto.EmulationMediaFeature{{Name: "prefers-color-scheme", Value: scheme}}
	if err := (proto.EmulationSetEmulatedMedia{Features: features}).Call(p); err != nil {
		p.t.Fatal(err)
	}
}

// holds waits until an expression is true.
func (p tab) holds(expression string, args ...any) {
	p.t.Helper()
	eventually(p.t, func() error {
		got, err := p.Eval(`(...args) => ({ok: Boolean(`+expression+`), problems, text: document.body.innerText})`, args...)
		switch {
		case err != nil:
			return err
		case len(got.Value.Get("problems").Arr()) > 0:
			p.t.Fatalf("errors in the page: %s", got.Value.Get("problems"))
		case !got.Value.Get("ok").Bool():
			return fmt.Errorf("%s %q does not hold on:\n%.3000s", expression, args, got.Value.Get("text").Str())
		}
		return nil
	})
}

// shows waits until a visible element has a text that matches a regular expression.
func (p tab) shows(selector, pattern string) {
	p.t.Helper()
	p.holds(`[...document.querySelectorAll(args[0])].some(e => e.checkVisibility() && e.innerText.match(args[1]))`, selector, pattern)
}

// lacks checks that an element exists, and that its text does not match a regular expression now.
func (p tab) lacks(selector, pattern string) {
	p.t.Helper()
	if text := p.find(selector).MustText(); regexp.MustCompile(pattern).MatchString(text) {
		p.t.Fatalf("%s shows %s in:\n%s", selector, pattern, text)
	}
}

func (p tab) find(selector string) *rod.Element {
	p.t.Helper()
	p.holds(`document.querySelector(args[0])`, selector)
	return p.Timeout(patience).MustElement(selector)
}

func (p tab) visit(page string) { p.find(`#nav a[href*="page=` + page + `"]`).MustClick() }
func (p tab) escape()           { p.Keyboard.MustType(input.Escape) }
func (p tab) search(id string) {
	p.find("#find input").MustInput(id).MustType(input.Enter)
	p.shows("#panel h1", id)
}

func (p tab) searchKey(key string) {
	p.find("#find input").MustInput(key).MustType(input.Enter)
	p.shows("#panel h1", "Key")
}

// run checks the line in the open dialog, runs it, waits for its end, and closes the dialog and the panel.
func (p tab) run(line string) {
	p.t.Helper()
	p.shows("#dialog .command", line)
	p.find("#dialog .primary:enabled").MustClick()
	p.shows("#outcome", `Job j\d+ is done|Done`)
	p.escape()
	p.escape()
	p.holds(`document.querySelector('#panel').hidden`)
}

// shoot takes a screenshot at each width and in each scheme. It checks that the page fits, that no column runs into the next, and that
// no text was taken for markup.
func (p tab) shoot(name string) {
	p.t.Helper()
	for _, scheme := range []string{"light", "dark"} {
		p.prefer(scheme)
		for _, width := range []int{narrow, laptop, wide} {
			p.resize(width)
			p.MustScreenshot(fmt.Sprintf("%s%s-%s-%d.png", screenshots, strings.ReplaceAll(name, " ", "-"), scheme, width))
			p.holds(`document.documentElement.scrollWidth <= innerWidth && !document.querySelector('u')`)
			if over := p.MustEval(overflowing).Str(); over != "" {
				p.t.Errorf("%s at %d pixels: %q runs out of its column", name, width, over)
			}
		}
	}
}
