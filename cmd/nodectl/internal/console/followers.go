package console

import (
	"context"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/operator"
)

// maxNotes is how many of a plan's latest notes and warnings the page shows. The terminal shows all of them.
const maxNotes = 10

// followers tracks the goroutines that follow approved plans, that is, sign their steps as they become due. A
// follower outlives the request and the tab that started it. It is unrelated to a Raft follower.
type followers struct {
	mu     sync.Mutex
	byPlan map[string]*follower
	closed bool
}

// followerState is the state of a follower as the page displays it.
type followerState struct {
	Active   bool     `json:"active"`
	Question string   `json:"question,omitempty"` // a prompt that awaits the user's confirmation
	Notes    []string `json:"notes,omitempty"`
	Failure  *problem `json:"failure,omitempty"`
}

// A follower signs the steps of one plan.
type follower struct {
	stop func() // cancels the goroutine and waits for it, so that nothing is signed afterwards

	mu     *sync.Mutex // points to followers.mu
	state  followerState
	agreed chan struct{} // closed when the user confirms state.Question
}

// start runs follow in the background, unless the plan already has an active follower or close has been called.
// The result of follow is the error to display on the console's web page, or nil.
func (all *followers) start(id string, follow func(context.Context, *follower) *problem) {
	all.mu.Lock()
	defer all.mu.Unlock()
	if f := all.byPlan[id]; all.closed || (f != nil && f.state.Active) {
		return
	}
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	f := &follower{stop: func() { cancel(); running.Wait() }, mu: &all.mu, state: followerState{Active: true}}
	if all.byPlan == nil {
		all.byPlan = map[string]*follower{}
	}
	all.byPlan[id] = f
	running.Go(func() {
		failure := follow(ctx, f)
		all.mu.Lock()
		defer all.mu.Unlock()
		f.state.Active, f.state.Question = false, ""
		if ctx.Err() == nil { // being stopped is not a failure
			f.state.Failure = failure
		}
	})
}

func (all *followers) state(id string) followerState {
	all.mu.Lock()
	defer all.mu.Unlock()
	if f := all.byPlan[id]; f != nil {
		return f.state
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
	all.closed = true // byPlan no longer changes, so it can be read without the lock
	all.mu.Unlock()
	for _, f := range all.byPlan {
		f.stop()
	}
}

// agree confirms a follower's pending prompt, provided that it equals question, the text that the page displayed.
func (all *followers) agree(id, question string) error {
	all.mu.Lock()
	defer all.mu.Unlock()
	f := all.byPlan[id]
	if f == nil || question == "" || f.state.Question != question {
		return usage.Errorf("the plan is no longer waiting for this confirmation: reload the page to see its state")
	}
	f.state.Question = ""
	close(f.agreed)
	return nil
}

// prompt publishes a question to the page and blocks until the user agrees or ctx is done.
func (f *follower) prompt(ctx context.Context, q operator.Question) error {
	agreed := make(chan struct{})
	f.mu.Lock()
	f.state.Question, f.agreed = q.Text, agreed
	f.mu.Unlock()
	select {
	case <-agreed:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// recordEvent adds a note or warning to the follower's state. It ignores duplicates and other kinds of event.
// It retains only the last maxNotes texts.
func (f *follower) recordEvent(e operator.Event) {
	f.mu.Lock()
	defer f.mu.Unlock()
	notes := f.state.Notes
	if (e.Kind == operator.EventNote || e.Kind == operator.EventWarning) && !slices.Contains(notes, e.Text) {
		f.state.Notes = append(notes[max(0, len(notes)+1-maxNotes):], e.Text)
	}
}
