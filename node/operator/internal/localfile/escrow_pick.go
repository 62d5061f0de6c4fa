package localfile

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/system/userfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/escrowfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
)

// An escrow is a sharing of the DKEK among people, each of whom has one file. One DKEK can have several escrows,
// which differ in their sharing hash, and combining shares of different escrows fails the whole ceremony. A user may
// pass a directory that has files of several escrows. The functions here select the right file from it.

// plannedSharing returns the sharing hash of the escrow specified by the plan step that opened req, or "" if that
// step cannot be found. The plan is not verified, and errors are ignored, because the plan only helps to choose among
// the user's own files.
func plannedSharing(ctx context.Context, s *session.Session, req *fsm.CeremonyRequest) string {
	step := req.PlanStep()
	if step == (fsm.StepRef{}) {
		return ""
	}
	list, _ := s.Client.PlanList(ctx)
	for _, listed := range list.Plans {
		if !strings.HasPrefix(listed.ID, step.Plan) {
			continue
		}
		details, _ := s.Client.PlanShow(ctx, api.PlanQuery{ID: listed.ID})
		doc, err := plandoc.Parse(details.Document)
		if err != nil || step.Number > len(doc.Steps) {
			continue
		}
		var terms struct{ From plan.Source } // the step's source of the DKEK
		if err := json.Unmarshal(doc.Steps[step.Number-1].Terms, &terms); err == nil {
			return terms.From.Sharing
		}
	}
	return ""
}

// resolveEscrowFiles replaces each directory in files with the escrow file in it that best matches req.
// participants names everyone who contributes a file, at this node or another.
//
// If some participants use other nodes, their files cannot be compared here, so everyone should use the plan's escrow.
// A file of another escrow of the same DKEK is then an error if it was selected from a directory. An explicitly named
// file only causes a warning, since the ceremony succeeds if everyone uses that same escrow.
func resolveEscrowFiles(
	ctx context.Context, s *session.Session, req *fsm.CeremonyRequest, participants []string, files []EscrowFile,
) (resolved []EscrowFile, _ error) {
	sharing := plannedSharing(ctx, s, req)
	// Each Prefer function returns a predicate on files. Select applies them in order to narrow its candidates.
	hasDKEK := escrowfile.PreferDKEK(req.Plan.KCV.String())
	isPlanned := escrowfile.PreferSharing(sharing)
	mustBePlanned := sharing != "" && len(files) < len(participants)
	for _, file := range files {
		isDirectory := file.Content == nil && file.Identities != nil && userfile.IsDir(file.Name)
		if isDirectory {
			keys, err := file.Identities(ctx)
			if err != nil {
				return nil, err
			}
			picked, err := escrowfile.Select(s.Infof, file.Name,
				escrowfile.PreferEncryptedTo(keys), hasDKEK, isPlanned, escrowfile.PreferHolders(participants))
			if err != nil {
				return nil, err
			}
			file.Name, file.Content = picked.Path, picked.Content
		}
		parsed, err := escrowfile.Parse(file.Name, file.Content)
		if err != nil {
			return nil, err
		}
		if mustBePlanned && hasDKEK(parsed) && !isPlanned(parsed) {
			err := fmt.Errorf("%v belongs to a different escrow of this DKEK: the plan uses the one with sharing %.16s",
				parsed, sharing)
			if isDirectory {
				return nil, cause.EscrowNotPlanned.Wrap(err)
			}
			s.Warnf("%v; the ceremony will fail unless everybody uses the same escrow", err)
		}
		resolved = append(resolved, file)
	}
	return resolved, nil
}
