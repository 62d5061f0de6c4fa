package replog

import (
	"context"
	"time"

	"github.com/hashicorp/raft"
)

// promptHeartbeatTimeout is the time within which a member must acknowledge a heartbeat to count as prompt.
const promptHeartbeatTimeout = 5 * time.Millisecond

// A sentHeartbeat is a heartbeat that Raft has sent to a member.
type sentHeartbeat struct {
	id      raft.ServerID
	target  raft.ServerAddress
	request raft.AppendEntriesRequest
}

// isHeartbeat reports whether request carries nothing but its sender and term.
func isHeartbeat(request *raft.AppendEntriesRequest) bool {
	return len(request.Entries) == 0 && request.PrevLogEntry == 0 && request.LeaderCommitIndex == 0
}

// repeatPromptHeartbeat repeats the heartbeat that was most recently acknowledged promptly, and waits for the response
// for at most promptHeartbeatTimeout. It does nothing unless the heartbeat belongs to term, and its recipient would
// complete a quorum with the members in confirmedIDs.
//
// This is only a shortcut: the caller must still check for a quorum. Raft's VerifyLeader passes through the main loop
// twice, and wakes every follower, although in a cluster of three voters one is enough.
func (t *trackingTransport) repeatPromptHeartbeat(ctx context.Context, servers []raft.Server, term, round uint64,
	confirmedIDs []string) {
	// Remove the heartbeat, so that a member that hangs is sent only one. A prompt response restores it.
	heartbeat := t.promptHeartbeat.Swap(nil)
	if heartbeat == nil || heartbeat.request.Term != term {
		return
	}
	if !t.hasQuorumAck(servers, term, round, append(confirmedIDs, string(heartbeat.id))...) {
		return
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		// AppendEntries records the acknowledgement. After an error, the caller falls back to VerifyLeader.
		_ = t.AppendEntries(heartbeat.id, heartbeat.target, &heartbeat.request, &raft.AppendEntriesResponse{})
	}()
	select {
	case <-done:
	case <-time.After(promptHeartbeatTimeout):
	case <-ctx.Done():
	}
}
