package secret

import (
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/term"
)

// promptFunc asks on a terminal for a secret that what names.
type promptFunc func(terminal *os.File, what string) ([]byte, error)

// promptContextKey is the key of a context for the question that [ReadKey] and [WithMultilinePrompt] want to be asked.
type promptContextKey struct{}

var errEmptyInput = errors.New("nothing was typed")

// promptSource asks on the terminal, without echo: for one line, or with the question of the
// context.
func promptSource(what string) Source {
	return func(ctx context.Context) (*Bytes, error) {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		terminal, err := os.OpenFile("/dev/tty", os.O_RDWR, 0)
		if err != nil {
			return nil, fmt.Errorf("%s: no terminal to ask on: give a file, credential or descriptor", what)
		}
		before, _ := term.GetState(int(terminal.Fd())) // if this fails, promptLine fails too
		ask, found := ctx.Value(promptContextKey{}).(promptFunc)
		if !found {
			ask = promptLine
		}
		typed, err := Await(ctx, func() ([]byte, error) {
			defer terminal.Close()
			return ask(terminal, what)
		})
		if err != nil && ctx.Err() != nil && before != nil { // the terminal is still being read, without echo
			term.Restore(int(terminal.Fd()), before)
			fmt.Fprintln(terminal)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", what, err)
		}
		defer Wipe(typed)
		text := parseSecretText(typed)
		if text.Len() == 0 {
			return nil, fmt.Errorf("%s: %w", what, errEmptyInput)
		}
		return text, nil
	}
}

func promptLine(terminal *os.File, question string) ([]byte, error) {
	defer disableEcho(int(terminal.Fd()))() // before the question, since an answer may follow it at once
	fmt.Fprintf(terminal, "%s: ", question)
	line, err := term.ReadPassword(int(terminal.Fd()))
	fmt.Fprintln(terminal)
	if err == nil && len(line) == 0 {
		err = errEmptyInput
	}
	return line, err
}

// promptKey asks for a key: in one line, or line by line from its copy, which can be typed or
// pasted as it is on paper. It asks for a line again until it is right.
func promptKey(terminal *os.File, what string) (typed []byte, err error) {
	defer disableEcho(int(terminal.Fd()))() // also between the lines, which may be pasted
	question := what + ", in one line or the first of its copy"
	for line := 0; line < paperCopyLines; {
		answer, err := promptLine(terminal, question)
		if err != nil {
			Wipe(typed)
			return nil, err
		}
		digits := extractPaperDigits(answer)
		if line == 0 && len(digits) != 2*paperLineSize {
			Wipe(digits)
			return answer, nil
		}
		Wipe(answer)
		if decodePaperLine(line, digits, nil) {
			if typed == nil {
				typed = make([]byte, 0, 2*paperCopySize)
			}
			typed = append(typed, digits...)
			line++
		} else {
			fmt.Fprintln(terminal, "a digit is wrong, or it is another line")
		}
		Wipe(digits)
		question = fmt.Sprintf("%s, line %d of %d", what, line+1, paperCopyLines)
	}
	return typed, nil
}
