package approvecmd

import (
	"errors"
	"io"
	"testing"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/node/operator"
)

type brokenWriter struct{ writes int }

func (w *brokenWriter) Write([]byte) (int, error) {
	w.writes++
	return 0, io.ErrClosedPipe
}

func TestAnInputIsNotShownWithoutItsReview(t *testing.T) {
	var out brokenWriter
	r := &operator.Review{Lines: []operator.Line{{Label: "key", Text: "ca"}}, Input: &operator.Input{Missing: "gone"}}
	if err := showReview(&cli.App{}, &out, r); !errors.Is(err, io.ErrClosedPipe) || out.writes != 1 {
		t.Errorf("%d writes, %v", out.writes, err)
	}
}
