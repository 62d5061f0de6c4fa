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

// progressLine shows progress on stderr: on a terminal as one line that changes, elsewhere as a
// new line for each change.
type progressLine struct {
	app      *App
	Terminal bool
	last     string
	open     bool // the cursor is at the end of the text
}

// ProgressLine returns a line on standard error that shows the progress of a long command.
func (a *App) ProgressLine() *progressLine {
	file, ok := a.Err.(*os.File)
	return &progressLine{app: a, Terminal: ok && term.IsTerminal(int(file.Fd()))}
}

func (p *progressLine) Show(text string) {
	text = api.OneLine(text)
	if text == p.last {
		return
	}
	p.last = text
	if p.Terminal {
		fmt.Fprintf(p.app.Err, "\r\x1b[K%s", text)
		p.open = text != ""
		if width, ok := terminalWidth(p.app.Err); ok && displayWidth(text) > width {
			p.End() // the next text would replace only the last row of this one
		}
		return
	}
	fmt.Fprintln(p.app.Err, text)
}

func (p *progressLine) End() {
	if p.open {
		p.open = false
		fmt.Fprintln(p.app.Err)
	}
}

// StartProgress says on stderr what is being done, once that has taken a second; on a terminal also for
// how long. The caller must print nothing before it calls done, since both would end up in one
// line.
func (a *App) StartProgress(activity string) (done func()) {
	stop, stopped := make(chan struct{}), make(chan struct{})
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

// Percent shows the progress of something slow: on a terminal in percent, elsewhere only that
// it has begun.
func (p *progressLine) Percent(activity string) keyblob.Progress {
	return func(done, total int) {
		if !p.Terminal {
			p.Show(activity)
			return
		}
		p.Show(fmt.Sprintf("%s, %d %%", activity, 100*done/total))
	}
}
