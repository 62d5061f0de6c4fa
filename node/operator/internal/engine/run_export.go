package engine

import (
	"context"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
)

// exportRunner is the [runner] that writes a wrapped key to the directory of the plan's author. Its do method opens
// the export ceremony. The run then calls participate repeatedly, which fetches the file after the approval.
type exportRunner struct{ *plan.Export }

// done reports whether the step's ceremony has completed, which happens when its file is fetched. For the author, only
// the ceremony that they last signed for the step counts, because participate fetches the file from that ceremony.
func (s *exportRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	signed, err := v.readSignedStep(step)
	if err != nil {
		return false, err
	}
	list, err := cached(ctx, v, &v.cachedCeremonies, func(ctx context.Context) (api.Ceremonies, error) {
		return v.Client.CeremonyList(ctx, api.CeremonyListQuery{Limit: api.MaxPage})
	})
	return slices.ContainsFunc(list.Ceremonies, func(c api.Ceremony) bool {
		counts := c.ID == signed.Ceremony || (!v.isAuthor() && step.Plan.StepForListed(c) == step)
		return counts && c.State == api.CeremonyDone
	}), err
}

func (s *exportRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	return r.verbsFor(step).ExportKey(ctx, api.KeyExportRequest{Key: s.Ref(), CeremonyTerms: r.termsFor(step)})
}

// participate fetches and writes the author's file if it is missing. It does so for a completed ceremony too, because
// an earlier run may have been interrupted between fetching and writing.
func (s *exportRunner) participate(ctx context.Context, r *Run, step *plan.Step) error {
	path := filepath.Join(r.options.Folder, s.FileName())
	signed, err := r.readSignedStep(step)
	signedAsAuthor := r.isAuthor() && signed.Ceremony != ""
	if err != nil || !signedAsAuthor || !localfile.IsAbsent(path) {
		return err
	}
	c, err := r.Client.CeremonyShow(ctx, api.CeremonyQuery{ID: signed.Ceremony})
	if err != nil || (c.State != api.CeremonyApproved && c.State != api.CeremonyDone) {
		return err
	}
	file, err := r.verbsFor(step).FetchKey(ctx, c)
	if err != nil {
		return cause.ExportNotFetched.Wrap(err, r.plan.ID)
	}
	return atomicfile.Write(path, file, 0o600)
}
