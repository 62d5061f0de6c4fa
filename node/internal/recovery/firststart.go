package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/transport"
)

// recoveredFile has a recovered, from a recovery until a start finds later entries in the log.
const recoveredFile = "recovered"

// ErrSplit refuses the first start after a recovery, because the former cluster may have continued.
var ErrSplit = errors.New("the cluster was recovered on this node, and its start would make a second cluster")

// recovered is what a node needs to repeat the checks of its recovery.
type recovered struct {
	Index   uint64                   `cbor:"1,keyasint"` // at which the new log begins
	Members []members.MemberIdentity `cbor:"2,keyasint"` // before the recovery
	Lost    []dkek.NodeID            `cbor:"3,keyasint"`
}

func noteRecovered(n *local.Node, before *fsm.View, statement *fsm.RecoverStatement) error {
	content, err := local.WireEncoder.Marshal(recovered{statement.Index, members.MemberListOf(before).Members, statement.Lost})
	if err != nil {
		return err
	}
	return n.Files().Write(recoveredFile, content)
}

// CheckFirstStart returns an [ErrSplit] if a log that ends at last has nothing but a recovery, and a lost member answers
// or a survivor has later entries. Days may lie between a recovery and that start.
func CheckFirstStart(ctx context.Context, n *local.Node, last uint64) error {
	var r recovered
	content, err := n.Files().Read(recoveredFile)
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, &r)
	}
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("node: the file %q cannot be read; delete it if no lost member runs: %w", recoveredFile, err)
	case last != r.Index:
		return n.Files().Remove(recoveredFile)
	}
	findings := make([]error, len(r.Members))
	var asking sync.WaitGroup
	for i, m := range r.Members {
		if m.Node != n.ID() {
			asking.Go(func() { findings[i] = r.check(ctx, n, m) })
		}
	}
	asking.Wait()
	if found := cmp.Or(findings...); found != nil {
		return hints.With(`keep this node stopped, and see "If the lost nodes return" in docs/repair/repair-quorum.md`,
			fmt.Errorf("node: start refused: %w: %w", ErrSplit, found))
	}
	return ctx.Err() // if ctx has ended, silence means nothing
}

// check returns an error if a former member shows that the former cluster may have continued.
func (r recovered) check(ctx context.Context, n *local.Node, m members.MemberIdentity) error {
	peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: local.PlainAddress(m.Addr)}
	if slices.Contains(r.Lost, m.Node) { // it is no member any more, so it cannot be called
		_, err := n.Server().WhoAnswers(ctx, peer.Addr)
		if shown, ok := errors.AsType[*transport.FingerprintError](err); ok && shown.Got == peer.Fingerprint {
			return fmt.Errorf("a member that was named as lost answers at %s", peer.Addr)
		}
	} else if end, err := askEnd(ctx, n, peer); err == nil && end.Index >= r.Index {
		return fmt.Errorf("the member at %s has later entries", peer.Addr)
	}
	return nil
}
