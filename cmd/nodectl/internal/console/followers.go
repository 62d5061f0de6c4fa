package console

import (
	"context"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/operator"
)

// maxNotes is how many notes and warnings of a plan the page shows. The terminal has all.
const maxNotes = 10

// followers are the goroutines that sign the steps of approved plans. They outlive the request and the tab.
type followers struct {
	mu     sync.Mutex
	byPlan map[string]*follower
	closed bool
}

// followerState is what the page shows of a follower.
type followerState struct {
	Active   bool     `json:"active"`
	Question string   `json:"question,omitempty"` // waits for the caller's answer
	Notes    []string `json:"notes,omitempty"`
	Failure  *problem `json:"failure,omitempty"`
}

type follower struct {
	stop func() // returns when nothing more is signed

	mu     *sync.Mutex // that of the followers
	shown  followerState
	agreed chan struct{} // is closed when the caller agrees to shown.Question
}

// start runs follow in the background, unless the plan is followed already.
func (all *followers) start(id string, follow func(context.Context, *follower) *problem) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if f := all.byPlan[id]; all.closed || f != nil && f.shown.Active {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	f := &follower{stop: func() { cancel(); running.Wait() }, mu: &all.mu, shown: followerState{Active: true}}
	if all.byPlan == nil {
		all.byPlan = map[string]*follower{}
	}
	all.byPlan[id] = f
	running.Go(func() {
		failure := follow(ctx, f)
		all.mu.Lock()
		defer all.mu.Unlock()
		if f.shown.Active, f.shown.Question = false, ""; ctx.Err() == nil {
			f.shown.Failure = failure
		}
	})
}

func (all *followers) state(id string) followerState {
	all.mu.Lock()
	defer all.mu.Unlock()
	if f := all.byPlan[id]; f != nil {
		return f.shown
	}
	return followerState{}
}

func (all *followers) stop(id string) {
	all.mu.Lock()
	f := all.byPlan[id]
	all.mu.Unlock()
	if f != nil {
		f.stop()
	}
}

func (all *followers) close() {
	all.mu.Lock()
	all.closed = true // byPlan no longer changes
	all.mu.Unlock()
	for _, f := range all.byPlan {
		f.stop()
	}
}

// agree answers a follower's question, if that is the one which the page has shown.
func (all *followers) agree(id, question string) error {
	all.mu.Lock()
	defer all.mu.Unlock()
	f := all.byPlan[id]
	if f == nil || question == "" || f.shown.Question != question {
		return cli.UsageErrorf("this question is no longer open")
	}
	f.shown.Question = ""
	close(f.agreed)
	return nil
}

// confirm waits until the caller agrees, or stops the follower.
func (f *follower) confirm(ctx context.Context, q operator.Question) error {
	agreed := make(chan struct{})
	f.mu.Lock()
	f.shown.Question, f.agreed = q.Text, agreed
	f.mu.Unlock()
	select {
	case <-agreed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (f *follower) recordEvent(e operator.Event) {
	f.mu.Lock()
	defer f.mu.Unlock()
	notes := f.shown.Notes
	if (e.Kind == operator.EventNote || e.Kind == operator.EventWarning) && !slices.Contains(notes, e.Text) {
		f.shown.Notes = append(notes[max(0, len(notes)+1-maxNotes):], e.Text)
	}
}
