package localfile

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/escrowfile"
	"github.com/keycustodian/keycustodian/internal/caller/userfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/text/marker"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// plannedSharing returns the sharing hash of the escrow specified by the plan step that opened ceremony o, or "" if
// that step cannot be found. The plan is not verified, because it only helps to choose among the user's own files.
func plannedSharing(ctx context.Context, s *session.Session, o *fsm.CeremonyRequest) string {
	id, step, ok := marker.ParseStep(o.Reason)
	if !ok {
		return ""
	}
	list, _ := s.Client.PlanList(ctx)
	for _, posted := range list.Plans {
		if !strings.HasPrefix(posted.ID, id) {
			continue
		}
		posted, _ = s.Client.PlanShow(ctx, api.PlanQuery{ID: posted.ID})
		doc, err := plandoc.Parse(posted.Document)
		var terms struct{ From plan.Source }
		if err == nil && step <= len(doc.Steps) && json.Unmarshal(doc.Steps[step-1].Terms, &terms) == nil {
			return terms.From.Sharing
		}
	}
	return ""
}

// resolveEscrowFiles replaces each directory in files with the escrow file in it that best matches ceremony o. The
// argument with names all participants.
//
// One DKEK can have several escrows, and combining their shares would fail the whole ceremony. If some participants use
// other nodes, it is therefore an error if a selected file belongs to a different escrow of the DKEK than the plan's.
// An explicitly named file only causes a warning, since the ceremony succeeds if everyone uses that same escrow.
func resolveEscrowFiles(
	ctx context.Context, s *session.Session, o *fsm.CeremonyRequest, with []string, files []EscrowFile,
) (resolved []EscrowFile, _ error) {
	sharing := plannedSharing(ctx, s, o)
	hasDKEK, isPlanned := escrowfile.PreferDKEK(o.Plan.KCV.String()), escrowfile.PreferSharing(sharing)
	mustBePlanned := sharing != "" && len(files) < len(with)
	for _, file := range files {
		isDirectory := file.Content == nil && file.Identities != nil && userfile.IsDir(file.Name)
		if isDirectory {
			keys, err := file.Identities(ctx)
			if err != nil {
				return nil, err
			}
			picked, err := escrowfile.Select(s.Infof, file.Name,
				escrowfile.PreferEncryptedTo(keys), hasDKEK, isPlanned, escrowfile.PreferHolders(with))
			if err != nil {
				return nil, err
			}
			file.Name, file.Content = picked.Path, picked.Content
		}
		parsed, err := escrowfile.Parse(file.Name, file.Content)
		if err != nil {
			return nil, err
		} else if mustBePlanned && hasDKEK(parsed) && !isPlanned(parsed) {
			err := fmt.Errorf("%v is of another escrow of this DKEK: the plan uses the sharing %.16s", parsed, sharing)
			if isDirectory {
				return nil, hints.Wrap("use your file with that sharing; if you have none, "+
					"everybody must name a file of your escrow with --escrow", err)
			}
			s.Warnf("%v; the ceremony will fail unless everybody uses the same escrow", err)
		}
		resolved = append(resolved, file)
	}
	return resolved, nil
}
