package throttle

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

// The same error on another connection is the same message. Another reason makes another message.
func TestAComplaintIsWrittenOnceInAWhile(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := Log{Interval: time.Hour}
		for _, step := range []struct {
			about, reason string
			after         time.Duration
			due           bool
		}{
			{"a:1", "read tcp 127.0.0.1:41000->127.0.0.2:7400: i/o timeout", 0, true},
			{"a:1", "read tcp 127.0.0.1:41001->127.0.0.2:7400: i/o timeout", time.Second, false},
			{"b:1", "read tcp 127.0.0.1:41001->127.0.0.2:7400: i/o timeout", 0, true},
			{"a:1", "connection refused", time.Second, true},
			{"a:1", "read tcp 127.0.0.1:41002->127.0.0.2:7400: i/o timeout", time.Second, false},
			{"a:1", "read tcp 127.0.0.1:41003->127.0.0.2:7400: i/o timeout", time.Hour, true},
		} {
			virtualtime.Sleep(step.after)
			if due := c.AllowError(step.about, errors.New(step.reason)); due != step.due {
				t.Errorf("%s, %s: due %v", step.about, step.reason, due)
			}
		}
	})
}
