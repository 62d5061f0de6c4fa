package secret

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
)

// WithMultilinePrompt returns a source that, at a prompt, says what to do and asks for a line under each of the
// labels. It shows the error that check returns for the lines typed so far, and asks for the last
// one again. Other sources are not changed.
func WithMultilinePrompt(source Source, task string, labels []string, check func(typed []byte) error) Source {
	ask := func(terminal *os.File, what string) ([]byte, error) {
		fmt.Fprintf(terminal, "%s: %s\n", what, task)
		return promptLines(terminal, labels, check)
	}
	return func(ctx context.Context) (*Bytes, error) {
		return source(context.WithValue(ctx, promptContextKey{}, promptFunc(ask)))
	}
}

func promptLines(terminal *os.File, labels []string, check func(typed []byte) error) ([]byte, error) {
	defer disableEcho(int(terminal.Fd()))() // also between the lines, which may be pasted
	var typed []byte
	for len(labels) > 0 {
		line, err := promptLine(terminal, labels[0])
		if err != nil && !errors.Is(err, errEmptyInput) {
			Wipe(typed)
			return nil, err
		}
		if err == nil {
			longer := slices.Concat(typed, line, []byte("\n"))
			Wipe(line)
			if err = check(longer); err == nil {
				Wipe(typed)
				typed, labels = longer, labels[1:]
				continue
			}
			Wipe(longer)
		}
		fmt.Fprintln(terminal, err)
	}
	return typed, nil
}
