package secret

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
)

// WithMultilinePrompt wraps source so that, if it prompts on the terminal, it reads several lines
// instead of one. A source that does not prompt, such as a file, behaves as before.
//
// The prompt prints instructions and then reads one line for each label. For each non-empty line it
// calls validate with the accepted lines and the new one, each terminated by a newline. If the line
// is empty or validate fails, the prompt prints an error and reads that line again.
func WithMultilinePrompt(
	source Source, instructions string, labels []string, validate func(input []byte) error,
) Source {
	prompt := func(terminal *os.File, secretName string) ([]byte, error) {
		fmt.Fprintf(terminal, "%s: %s\n", secretName, instructions)
		return promptLines(terminal, labels, validate)
	}
	return func(ctx context.Context) (*Bytes, error) {
		// promptSource looks for this context value, and other sources ignore it.
		return source(context.WithValue(ctx, promptContextKey{}, promptFunc(prompt)))
	}
}

// promptLines reads one line for each label, as described at [WithMultilinePrompt], and returns
// the concatenated lines. The caller must wipe the result.
func promptLines(terminal *os.File, labels []string, validate func(input []byte) error) ([]byte, error) {
	// Keep echo off between the lines too, because several lines may be pasted at once.
	restoreEcho := disableEcho(int(terminal.Fd()))
	defer restoreEcho()

	var accepted []byte
	for len(labels) > 0 {
		line, err := promptLine(terminal, labels[0])
		if errors.Is(err, errEmptyInput) {
			fmt.Fprintln(terminal, err)
			continue
		}
		if err != nil {
			Wipe(accepted)
			return nil, err
		}

		// Build a new slice, since append could reallocate and leave an unwiped copy.
		candidate := slices.Concat(accepted, line, []byte("\n"))
		Wipe(line)
		if err := validate(candidate); err != nil {
			Wipe(candidate)
			fmt.Fprintln(terminal, err)
			continue
		}
		Wipe(accepted)
		accepted = candidate
		labels = labels[1:]
	}
	return accepted, nil
}
