package cli

import (
	"cmp"
	"fmt"
	"os"
	"time"

	"golang.org/x/term"

	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// progressLine shows progress on stderr. On a terminal it rewrites one line, and elsewhere it prints a new line for
// each change.
type progressLine struct {
	app          *App
	Terminal     bool
	lastText     string
	needsNewline bool // the cursor is at the end of the text
}

// ProgressLine returns a line on standard error that shows the progress of a long command.
func (a *App) ProgressLine() *progressLine {
	file, ok := a.Err.(*os.File)
	return &progressLine{app: a, Terminal: ok && term.IsTerminal(int(file.Fd()))}
}

// Show displays text, unless it is the same as the previous text.
func (p *progressLine) Show(text string) {
	text = api.OneLine(text)
	if text == p.lastText {
		return
	}
	p.lastText = text
	if p.Terminal {
		fmt.Fprintf(p.app.Err, "\r\x1b[K%s", text) // return to the start of the line and erase it
		p.needsNewline = text != ""
		if width, ok := terminalWidth(p.app.Err); ok && displayWidth(text) > width {
			p.End() // the text has wrapped, so the next text would overwrite only its last row
		}
		return
	}
	fmt.Fprintln(p.app.Err, text)
}

// End terminates the current line, if any, so that other output can follow.
func (p *progressLine) End() {
	if p.needsNewline {
		p.needsNewline = false
		fmt.Fprintln(p.app.Err)
	}
}

// StartProgress shows activity on stderr once a.ProgressDelay has elapsed. On a terminal it also shows the elapsed
// time. Call done exactly once, and print nothing before that, since the output would share the progress line.
func (a *App) StartProgress(activity string) (done func()) {
	stop, stopped := make(chan struct{}), make(chan struct{})
	var waitStarted <-chan struct{} // a wait for approvals prints its own progress
	if a.wait != nil {
		waitStarted = a.wait.started
	}
	go func() {
		defer close(stopped)
		line := a.ProgressLine()
		defer line.End()
		ticker := time.NewTicker(cmp.Or(a.ProgressDelay, time.Second))
		defer ticker.Stop()
		for start := time.Now(); ; {
			select {
			case <-stop:
				return
			case <-waitStarted:
				return
			case <-ticker.C:
			}
			text := activity
			if line.Terminal {
				text += ", " + words.Duration(time.Since(start).Round(time.Second))
			}
			line.Show(text)
		}
	}()
	return func() { close(stop); <-stopped }
}

// Percent returns a callback that shows activity, followed on a terminal by the percentage completed.
func (p *progressLine) Percent(activity string) keyblob.Progress {
	return func(done, total int) {
		if !p.Terminal {
			p.Show(activity)
			return
		}
		p.Show(fmt.Sprintf("%s, %d %%", activity, 100*done/total))
	}
}
