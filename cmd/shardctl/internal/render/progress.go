package render

import (
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/shardd/shardd/internal/cli"
)

// Progress returns a function that shows how far something is: as a bar on a terminal, else in a line every few seconds. With quiet,
// it shows nothing.
func Progress(w io.Writer, quiet bool) (show func(done, of uint32, text string), erase func()) {
	screen, last := cli.NewScreen(w), time.Now()
	draw := func(lines ...string) {
		if screen != nil && !quiet {
			_ = screen.Draw(lines) // the result matters, and goes elsewhere
		}
	}
	return func(done, of uint32, text string) {
		draw(strings.Split(Bar(float64(done)/float64(max(of, 1)), 12)+" "+text, "\n")...)
		if screen == nil && !quiet && time.Since(last) >= 5*time.Second {
			fmt.Fprintln(w, text)
			last = time.Now()
		}
	}, func() { draw() }
}
