package approvalwait

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

func TestTimeoutsDoNotRunDuringAWait(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		outer, cancel := WithTimeout(t.Context(), time.Minute)
		defer cancel()
		inner, cancel := WithTimeout(outer, 2*time.Minute)
		defer cancel()
		below, cancel := context.WithCancel(inner)
		defer cancel()
		first, second := Begin(below), Begin(below)
		first()
		virtualtime.Sleep(time.Hour)
		second()
		ended := time.Now()
		if <-below.Done(); time.Since(ended) != time.Minute || below.Err() != context.DeadlineExceeded {
			t.Errorf("%v after the wait: %v", time.Since(ended), below.Err())
		}
	})
}

func TestTheCallersContextEndsAWait(t *testing.T) {
	parent, stop := context.WithCancel(t.Context())
	ctx, cancel := WithTimeout(parent, time.Hour)
	defer cancel()
	defer Begin(ctx)()
	stop()
	if <-ctx.Done(); ctx.Err() != context.Canceled {
		t.Error(ctx.Err())
	}
}
