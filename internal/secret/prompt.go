package secret

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"

	"golang.org/x/term"
)

// A promptFunc prompts for a secret on terminal and returns what the user typed. secretName
// describes the secret to the user, for example "PIN". The caller must wipe the result.
type promptFunc func(terminal *os.File, secretName string) ([]byte, error)

// promptContextKey is the context key for a [promptFunc] that replaces the default one-line prompt.
// [ReadKey] and [WithMultilinePrompt] set it. They use the context because a [Source] is an opaque
// function, so they cannot tell whether it will prompt.
type promptContextKey struct{}

var errEmptyInput = errors.New("nothing was typed")

// promptSource returns a Source that prompts on the controlling terminal, with echo turned off. It
// reads a single line, unless the context carries a [promptFunc].
func promptSource(secretName string) Source {
	return func(ctx context.Context) (*Bytes, error) {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		terminal, err := os.OpenFile("/dev/tty", os.O_RDWR, 0)
		if err != nil {
			return nil, fmt.Errorf("%s: cannot prompt without a terminal: use file:PATH, credential:NAME or fd:N",
				secretName)
		}
		savedState, _ := term.GetState(int(terminal.Fd())) // if this fails, so will promptLine

		prompt, ok := ctx.Value(promptContextKey{}).(promptFunc)
		if !ok {
			prompt = promptLine
		}
		input, err := Await(ctx, func() ([]byte, error) {
			defer terminal.Close()
			return prompt(terminal, secretName)
		})
		if err != nil && ctx.Err() != nil && savedState != nil {
			// Cancellation does not interrupt the read, which would leave echo turned off.
			term.Restore(int(terminal.Fd()), savedState)
			fmt.Fprintln(terminal)
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", secretName, err)
		}
		defer Wipe(input)

		value := parseSecretText(input)
		if value.Len() == 0 {
			return nil, fmt.Errorf("%s: %w", secretName, errEmptyInput)
		}
		return value, nil
	}
}

// promptLine prints label and reads one line without echo. It returns errEmptyInput if the line is
// empty.
func promptLine(terminal *os.File, label string) ([]byte, error) {
	// ReadPassword turns echo off too, but too late for input that follows the label immediately.
	restoreEcho := disableEcho(int(terminal.Fd()))
	defer restoreEcho()

	fmt.Fprintf(terminal, "%s: ", label)
	line, err := term.ReadPassword(int(terminal.Fd()))
	fmt.Fprintln(terminal)
	if err == nil && len(line) == 0 {
		err = errEmptyInput
	}
	return line, err
}

// promptKey is the [promptFunc] of [ReadKey]. The user enters either the whole key on one line, or
// the four lines of digits of its paper copy (see [FormatPaperCopy]) one at a time. Each line of a
// paper copy has a checksum, and promptKey prompts for the line again until the checksum matches.
//
// A first line that does not have the length of a line of a copy is taken to be the whole key. It is
// returned as typed, for ReadKey to validate. An empty or unreadable line is an error.
//
// The user may also paste a whole paper copy, so promptKey skips comment lines. If promptKey returned
// in the middle of such a paste, the shell would display the remaining lines, run them as commands
// and save them in its history. On Linux, promptKey therefore discards the unread input after an
// error, and after a first line that it takes for the whole key but that is too short to be one.
func promptKey(terminal *os.File, secretName string) ([]byte, error) {
	// Keep echo off between the lines too, because several lines may be pasted at once.
	restoreEcho := disableEcho(int(terminal.Fd()))
	defer restoreEcho()

	var accepted []byte // the digits of the lines whose checksums have matched
	label := secretName + " (all on one line, or line 1 of its paper copy)"
	for line := 0; line < paperCopyLines; {
		input, err := promptLine(terminal, label)
		if err != nil {
			Wipe(accepted)
			discardInput(int(terminal.Fd()))
			return nil, err
		}
		if isCommentLine(input) {
			Wipe(input)
			continue
		}
		digits := extractPaperDigits(input)
		if line == 0 && len(digits) != paperLineDigits {
			// This is not a line of a paper copy, so treat it as the whole key.
			Wipe(digits)
			if len(input) < KeySize { // too short for a key, so it may be a damaged line of a copy
				discardInput(int(terminal.Fd()))
			}
			return input, nil
		}
		Wipe(input)

		if decodePaperLine(line, digits, nil /* only validate */) {
			if accepted == nil {
				// Allocate the full size, since growing the slice would leave an unwiped copy.
				accepted = make([]byte, 0, 2*paperCopySize)
			}
			accepted = append(accepted, digits...)
			line++
		} else {
			fmt.Fprintln(terminal, "a digit is wrong, or it is another line of the copy: try again")
		}
		Wipe(digits)
		label = fmt.Sprintf("%s, line %d of %d", secretName, line+1, paperCopyLines)
	}
	return accepted, nil
}

// isCommentLine reports whether line is a comment of a paper copy, which begins with '#'. A raw key
// (the key's bytes without any encoding) may begin with '#' too. A line that is [KeySize] bytes long,
// with or without its surrounding white space, therefore does not count as a comment.
func isCommentLine(line []byte) bool {
	text := bytes.TrimSpace(line)
	return bytes.HasPrefix(text, []byte("#")) && len(text) != KeySize && len(line) != KeySize
}
