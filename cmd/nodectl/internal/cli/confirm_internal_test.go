package cli

import (
	"io"
	"testing"
	"testing/synctest"
)

func TestAnAbandonedPromptLeavesTheNextItsAnswer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in, keyboard := io.Pipe()
		var r answerReader
		r.prompt(in, io.Discard, "abandoned")
		synctest.Wait()
		second := r.prompt(in, io.Discard, "second")
		io.WriteString(keyboard, "yes\n")
		if got := <-second; got != "yes" {
			t.Errorf("got %q, want yes", got)
		}

		r.prompt(in, io.Discard, "abandoned")
		io.WriteString(keyboard, "yes\n")
		synctest.Wait()
		third := r.prompt(in, io.Discard, "third")
		io.WriteString(keyboard, "no\n")
		if got := <-third; got != "no" {
			t.Errorf("got %q, which was typed before the prompt", got)
		}
	})
}
