package ceremony

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/node/internal/local"
)

// A node that starts reads its log again, and finds ceremonies that were open then. It does not
// report that a step of them failed.
func TestStepsInAnOldStateAreNotReported(t *testing.T) {
	var log bytes.Buffer
	r := &runner{node: local.New(local.Config{Logger: slog.New(slog.NewTextHandler(&log, nil))})}
	closed := errors.New("it is closed: success")
	r.recordStepError(closed, true)
	if log.Len() > 0 || r.lastErr != nil {
		t.Errorf("reported %v: %s", r.lastErr, &log)
	}
	for range 2 {
		r.recordStepError(closed, false)
	}
	if strings.Count(log.String(), "closed: success") != 1 || r.lastErr != closed {
		t.Errorf("reported %v: %s", r.lastErr, &log)
	}
}
