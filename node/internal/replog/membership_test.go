package replog

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"
)

func TestPromoteReportsThatAMemberHasNotCaughtUp(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		cluster := newTestCluster(t)
		a, b := cluster.start("a"), cluster.start("b")
		cluster.bootstrap(a)
		cluster.isolate(b)
		cluster.must(a.AddMember(t.Context(), b.peer()))
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		defer cancel()
		err := a.Promote(ctx, "b")
		if !errors.Is(err, ErrNotAppended) || !strings.Contains(err.Error(), "node b has not caught up") {
			t.Errorf("got %v, want an error that says that b has not caught up", err)
		}
	})
}
