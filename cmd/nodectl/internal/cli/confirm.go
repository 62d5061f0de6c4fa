package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"

	"golang.org/x/term"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
)

// Confirm describes an action and returns nil if the user types "yes". With --yes it returns nil without prompting.
// Otherwise it returns a usage error if stdin is not a terminal.
func (a *App) Confirm(ctx context.Context, action string) error {
	if a.Yes {
		return nil
	}
	if !a.IsInteractive() {
		return WithHint("check the action described above, then pass --yes to confirm it",
			usage.Errorf("%s: not done without --yes", action))
	}
	var response string
	select {
	case response = <-a.answers.prompt(a.In, a.Err, api.OneLine(action)+"\ntype yes to continue: "):
	case <-ctx.Done(): // Ctrl-C leaves the cursor on the prompt's line
		fmt.Fprintln(a.Err)
	}
	if response != "yes" {
		return WithHint("nothing was changed", errors.New("not confirmed"))
	}
	return nil
}

// IsInteractive reports whether stdin is a terminal, so that the user can respond to prompts.
func (a *App) IsInteractive() bool {
	file, ok := a.In.(*os.File)
	return ok && term.IsTerminal(int(file.Fd()))
}

// An answerReader reads the answers to a command's prompts. A read cannot be cancelled, so the read of an abandoned
// prompt serves the next one. Otherwise the two reads would compete for the answer.
type answerReader struct {
	mu      sync.Mutex
	waiting chan string // receives the answer to the latest prompt; nil while no read is in progress
}

// prompt prints question, and returns a channel that receives the next word from in, or "" if the read fails. An answer
// that was read before the question appeared is discarded.
func (r *answerReader) prompt(in io.Reader, out io.Writer, question string) <-chan string {
	r.mu.Lock()
	defer r.mu.Unlock()
	fmt.Fprint(out, question)
	if r.waiting == nil {
		go r.read(in)
	}
	r.waiting = make(chan string, 1)
	return r.waiting
}

func (r *answerReader) read(in io.Reader) {
	var word string
	fmt.Fscanln(in, &word)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.waiting <- word
	r.waiting = nil
}
