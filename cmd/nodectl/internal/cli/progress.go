package cli

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/term"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/internal/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// waitSeconds is how long a node may hold back the answer to a request for progress until there
// is any.
const waitSeconds = 20

// followTimeout is how long Follow goes on while no node answers.
const followTimeout = time.Minute

// Follow shows a ceremony's progress until it ends. Any end other than success is an error.
func (s *Session) Follow(ctx context.Context, c api.Ceremony) (api.Ceremony, error) {
	return s.FollowTo(ctx, c, api.CeremonyDone)
}

// ErrAnotherCeremony: an answer is about another ceremony, or other bytes, than those that were
// checked.
var ErrAnotherCeremony = errors.New("the answer is about another ceremony")

// FollowTo is Follow that also ends when the ceremony reaches this state.
func (s *Session) FollowTo(ctx context.Context, c api.Ceremony, state string) (api.Ceremony, error) {
	line := s.App.ProgressLine()
	defer line.End()
	heard := time.Now()
	for c.State != api.CeremonyDone && c.State != api.CeremonyFailed && c.State != state {
		line.Show(stepOf(c))
		var next api.Ceremony
		query := api.CeremonyQuery{ID: c.ID, After: c.Revision, WaitSeconds: waitSeconds}
		if err := s.Wait(ctx, api.CeremonyShow, query, &next); err != nil {
			if !Passing(err) || time.Since(heard) > followTimeout {
				return c, Hint("the ceremony goes on without you: nodectl ceremony show "+c.ID, err)
			}
			line.Show("waiting for a node that answers")
			if err := Pause(ctx, time.Second); err != nil {
				return c, err
			}
			continue
		}
		if next.ID != c.ID || c.Open != nil && !bytes.Equal(next.Open, c.Open) {
			return c, ErrAnotherCeremony
		}
		heard, c = time.Now(), next
	}
	line.Show(c.Kind + ": " + StateOf(c))
	if c.State == api.CeremonyFailed {
		return c, Hint("see nodectl ceremony show "+c.ID, fmt.Errorf("ceremony %s ended: %s: %s", c.ID, c.Outcome, c.Detail))
	}
	if c.Outcome == string(fsm.OutcomeUnproven) {
		return c, Hint("plug in a scratch device at each of them and run: nodectl dkek drill --node NODE",
			fmt.Errorf("the new shares wait for their proof: %s", c.Detail))
	}
	return c, nil
}

// FollowOn follows the reshare that a provision named, if it named one. Only after that is the
// share of the replaced node worthless.
func (s *Session) FollowOn(ctx context.Context, c api.Ceremony) error {
	open, err := fsm.ParseOpen(c.Open)
	if err != nil || open.Successor == nil {
		return nil
	}
	line := s.App.ProgressLine()
	defer line.End()
	for since := time.Now(); c.Successor == ""; {
		line.Show("waiting for the reshare that drops the old share")
		if time.Since(since) > followTimeout {
			return Hint("see nodectl ceremony list and nodectl cluster status",
				errors.New("the device is filled, but no node has opened the reshare that drops the old share"))
		}
		if err := Pause(ctx, time.Second); err != nil {
			return err
		}
		if err := s.Wait(ctx, api.CeremonyShow, api.CeremonyQuery{ID: c.ID}, &c); err != nil && !Passing(err) {
			return err
		}
	}
	_, err = s.Follow(ctx, api.Ceremony{ID: c.Successor, Kind: fsm.CeremonyReshare.String()})
	return err
}

// Passing reports whether an error may pass if nodectl waits: a leader is being elected, or a
// node restarts.
func Passing(err error) bool {
	var said *api.Error
	var silent *client.UnreachableError
	if errors.As(err, &said) {
		return said.Code.Exit() == api.ExitRetry || said.Code == api.CodeUnavailable || said.Code == api.CodeTimeout
	}
	return errors.As(err, &silent)
}

// Pause waits for d. If ctx ends first, it returns the error of ctx.
func Pause(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(d):
		return nil
	}
}

func stepOf(c api.Ceremony) string {
	text := progressOf(c)
	for _, w := range c.Waiting {
		text += fmt.Sprintf("; %s waits: %s", w.Node, w.Why)
	}
	return text
}

func progressOf(c api.Ceremony) string {
	switch {
	case c.State == api.CeremonyOpen:
		return fmt.Sprintf("%s: waiting for approvals, %d of %d", c.Kind, len(c.Approvals), c.Needed)
	case c.Progress == nil:
		return c.Kind + ": under way"
	case c.Progress.Total > 0:
		return fmt.Sprintf("%s: %s, %d of %d", c.Kind, c.Progress.Step, c.Progress.Done, c.Progress.Total)
	}
	return c.Kind + ": " + c.Progress.Step
}

// progressLine shows progress on stderr: on a terminal as one line that changes, elsewhere as a
// new line for each change.
type progressLine struct {
	app      *App
	Terminal bool
	last     string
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
		return
	}
	fmt.Fprintln(p.app.Err, text)
}

func (p *progressLine) End() {
	if p.Terminal && p.last != "" {
		fmt.Fprintln(p.app.Err)
	}
}

// Busy says on stderr what is being done, once that has taken a second; on a terminal also for
// how long. The caller must print nothing before it calls done, since both would end up in one
// line.
func (a *App) Busy(what string) (done func()) {
	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		line := a.ProgressLine()
		defer line.End()
		second := time.NewTicker(cmp.Or(a.Slow, time.Second))
		defer second.Stop()
		for began := time.Now(); ; {
			select {
			case <-stop:
				return
			case <-second.C:
			}
			text := what
			if line.Terminal {
				text += ", " + words.Duration(time.Since(began).Round(time.Second))
			}
			line.Show(text)
		}
	}()
	return func() { close(stop); <-stopped }
}

// StateOf returns the outcome of a ceremony that has ended, and else its state.
func StateOf(c api.Ceremony) string {
	if c.Outcome != "" {
		return c.Outcome
	}
	return c.State
}

// Percent shows the progress of something slow: on a terminal in percent, elsewhere only that
// it has begun.
func (p *progressLine) Percent(what string) keyblob.Progress {
	return func(done, total int) {
		if !p.Terminal {
			p.Show(what)
			return
		}
		p.Show(fmt.Sprintf("%s, %d %%", what, 100*done/total))
	}
}
