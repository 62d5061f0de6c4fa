package replog

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

// pipelineAnswer is a member's answer to a request without entries.
type pipelineAnswer struct {
	raft.AppendFuture
	last, commit uint64
	refused      bool
}

func (a pipelineAnswer) Request() *raft.AppendEntriesRequest {
	return &raft.AppendEntriesRequest{PrevLogEntry: a.last, LeaderCommitIndex: a.commit}
}

func (a pipelineAnswer) Response() *raft.AppendEntriesResponse {
	return &raft.AppendEntriesResponse{Success: !a.refused}
}

func TestOnlyNeedlessRequestsAreHeld(t *testing.T) {
	t.Parallel()
	confirmed, uncommitted := pipelineAnswer{last: 7, commit: 7}, pipelineAnswer{last: 7, commit: 6}
	refused := pipelineAnswer{last: 7, commit: 7, refused: true}
	restart := func(r *idleThrottle) { r.startResponseTimer("b")(false); r.startResponseTimer("b")(true) }
	for name, test := range map[string]struct {
		before, during func(*idleThrottle)
		want           string
	}{
		"a prompt heartbeat":      {during: func(r *idleThrottle) { r.startResponseTimer("b")(true) }, want: "held"},
		"another member is down":  {during: func(r *idleThrottle) { r.startResponseTimer("c")(false) }, want: "held"},
		"a late heartbeat":        {during: func(r *idleThrottle) { r.startResponseTimer("b") }, want: "sent"},
		"a restart":               {during: restart, want: "sent"},
		"a refusal":               {during: func(r *idleThrottle) { r.recordResponse("b", refused) }, want: "sent"},
		"another leader":          {during: (*idleThrottle).reset, want: "dropped"},
		"a pause":                 {during: (*idleThrottle).pause, want: "dropped"},
		"a pause that has ended":  {before: func(r *idleThrottle) { r.pause(); r.resume() }, want: "held"},
		"a restart before":        {before: restart, want: "sent"},
		"another leader before":   {before: (*idleThrottle).reset, want: "sent"},
		"a new entry before":      {before: func(r *idleThrottle) { r.lastStoredIndex.Add(1) }, want: "sent"},
		"the commit is not known": {before: func(r *idleThrottle) { r.recordResponse("b", uncommitted) }, want: "sent"},
		"a distant member": {want: "sent", before: func(r *idleThrottle) {
			answered := r.startResponseTimer("b")
			virtualtime.Sleep(2 * r.responseTimeout)
			answered(true)
			r.recordResponse("b", confirmed)
		}},
	} {
		t.Run(name, func(t *testing.T) {
			onVirtualTime(t, func(t *testing.T) {
				r := &newTrackingTransport(nil, nil).idleThrottle
				defer r.reset()
				r.responseTimeout = 50 * time.Millisecond
				r.lastStoredIndex.Store(confirmed.last)
				r.startResponseTimer("b")(true)
				r.recordResponse("b", confirmed)
				if test.before != nil {
					test.before(r)
				}
				sent := make(chan bool, 1)
				go func() { sent <- r.waitToSend("b", confirmed.Request()) }()
				if virtualtime.Sleep(r.responseTimeout); test.during != nil {
					test.during(r)
				}
				got := "held"
				if virtualtime.Sleep(r.responseTimeout); len(sent) > 0 {
					got = map[bool]string{true: "sent", false: "dropped"}[<-sent]
				}
				if got != test.want {
					t.Errorf("the request is %s, want %s", got, test.want)
				}
			})
		})
	}
}

// An answer is noted before Raft sees it. A transfer in between sends one more request, and waits for that call.
func TestATransferIsNotHeld(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		var slow atomic.Bool
		cluster, a, b, _ := threeNodes(t, func(config *RaftConfig) {
			config.Transport = config.Transport.(*testTransport).InmemTransport // which has pipelines
			config.OnPeerIndex = func(id raft.ServerID, _ uint64) {
				if id == "b" && slow.Swap(false) {
					time.Sleep(20 * time.Millisecond)
				}
			}
		})
		virtualtime.Sleep(time.Until(time.Now().Add(2 * time.Second).Truncate(time.Second)))
		slow.Store(true)
		_, err := a.propose("x")
		cluster.must(err)
		virtualtime.Sleep(time.Millisecond)
		a.tracker.idleThrottle.recordResponse("b", pipelineAnswer{last: a.raft.LastIndex(), commit: a.raft.LastIndex()})
		to := raft.Server{ID: "b", Address: raft.ServerAddress(b.peer().Addr)}
		cluster.must(a.transferLeadershipTo(t.Context(), to, a.raft.CurrentTerm()))
	})
}

// An answer may arrive after the last change of Raft's state, and Raft's shutdown waits for each request.
func TestAClosingLogHoldsNothing(t *testing.T) {
	t.Parallel()
	onVirtualTime(t, func(t *testing.T) {
		_, a, _, _ := threeNodes(t)
		r := &a.tracker.idleThrottle
		defer r.reset()
		a.close()
		confirmed := pipelineAnswer{last: r.lastStoredIndex.Load(), commit: r.lastStoredIndex.Load()}
		r.startResponseTimer("b")(true)
		r.recordResponse("b", confirmed)
		ended := make(chan bool, 1)
		go func() { ended <- r.waitToSend("b", confirmed.Request()) }()
		if virtualtime.Sleep(time.Millisecond); len(ended) == 0 {
			t.Error("the request is held")
		}
	})
}
