package daemon

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node"
)

func TestASlowStartSaysWhyAndAsksForTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		told := make(chan string, 1000)
		ctx, end := reportStartProgress(t.Context(), slog.New(slog.NewTextHandler(&log, nil)), func(state string) { told <- state })
		after := func(d time.Duration, doing string, extended bool) {
			t.Helper()
			virtualtime.Sleep(d)
			last := ""
			for len(told) > 0 {
				last = <-told
			}
			if !strings.HasPrefix(last, "STATUS=starting: "+doing) || strings.HasSuffix(last, "\nEXTEND_TIMEOUT_USEC=90000000") != extended {
				t.Errorf("after %v of %s, systemd is told %q", d, doing, last)
			}
		}
		c := node.Config{
			Seal: func(context.Context) (*hsm.Secret, error) {
				after(progressInterval, "waiting for the seal secret", true)
				return nil, nil
			},
			OpenDevice: func(context.Context, *hsm.Secret) (hsm.Token, error) {
				after(50*time.Minute, "opening the device", true)
				return hsm.Token{}, nil
			},
		}
		trackStartSteps(&c)
		c.Seal(ctx)
		c.OpenDevice(ctx, nil)
		after(50*time.Minute, "reading the snapshot", true)
		after(10*time.Minute, "reading the snapshot", false)
		end()
		if lines := strings.Count(log.String(), "opening the device"); lines != 50 {
			t.Errorf("the log has %d lines for a step of 50 minutes", lines)
		}
	})
}
