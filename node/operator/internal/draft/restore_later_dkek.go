package draft

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/system/filescan"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// checkNoLaterDKEK returns an error if one of the caller's escrow files shows a rekey after all evidence, unless the
// request accepts that loss. It then sets r.laterEscrow, because the DKEK may have been replaced after a theft.
func (r *restorer) checkNoLaterDKEK() error {
	if r.EscrowDir == "" || r.evidence.Sharing == nil {
		return nil
	}
	files, skipped := escrowfile.List(r.EscrowDir)
	for _, s := range skipped {
		if s.Class == filescan.Hidden {
			files = append(files, s.Value)
		}
	}
	merged := r.evidence.Merged
	cluster, _ := merged.Cluster()
	for _, file := range files {
		sharing := file.Sharing.Plan
		isKnown := sharing.KCV == r.evidence.KCV || sharing.KCV == cluster.Proven.KCV || merged.IsFormer(sharing.KCV)
		// Any other unknown DKEK has been retired. The time alone is not enough, because a clock may have been wrong.
		isLater := file.Time > merged.Time() || sharing.Epoch >= r.evidence.Sharing.Epoch
		if isKnown || !isLater || sharing.Cluster != cluster.ID {
			continue
		}
		if !r.Options.AcceptLoss {
			return session.NewBlocked(session.GuardEscrow,
				"add a backup from after that rekey with --from; with --accept-loss, the later keys and revocations "+
					"are lost, and you must rekey again",
				fmt.Errorf("%v is for a newer DKEK than any survivor or backup has", file))
		}
		r.laterEscrow = file.String()
	}
	return nil
}
