package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"

	"github.com/keycustodian/keycustodian/internal/secret"
)

// PromptYesNo prompts for an optional choice, and repeats the prompt until the response is yes or no. The end of the
// input counts as no. Call it only if [App.IsInteractive] reports a terminal.
func (a *App) PromptYesNo(ctx context.Context, question string) (bool, error) {
	for {
		fmt.Fprintf(a.Err, "%s (yes/no): ", question)
		response, err := secret.Await(ctx, func() (word string, _ error) {
			_, err := fmt.Fscanln(a.In, &word)
			if errors.Is(err, io.EOF) || errors.As(err, new(*fs.PathError)) { // the terminal is gone
				return "no", nil
			}
			return word, nil
		})
		if err != nil {
			fmt.Fprintln(a.Err) // Ctrl-C leaves the cursor on the prompt's line
			return false, err
		}
		switch strings.ToLower(response) {
		case "yes", "y":
			return true, nil
		case "no", "n":
			return false, nil
		}
	}
}
