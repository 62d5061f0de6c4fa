package agentcmd

import (
	"net"
	"testing"
	"testing/synctest"

	"github.com/keycustodian/keycustodian/internal/approvalwait"
)

func TestOnlyAWaitForApprovalsEndsWithItsProgram(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		program, conn := net.Pipe()
		ctx, _, stop := untilGone(t.Context(), conn)
		defer stop()
		approvalwait.Begin(ctx)()
		program.Close()
		if synctest.Wait(); ctx.Err() != nil {
			t.Error("a call that does not wait has ended")
		}
		defer approvalwait.Begin(ctx)()
		if synctest.Wait(); ctx.Err() == nil {
			t.Error("the wait goes on")
		}
	})
}
