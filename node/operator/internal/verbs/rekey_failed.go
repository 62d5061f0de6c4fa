package verbs

import (
	"context"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/internal/caller/describe"
	"github.com/keycustodian/keycustodian/internal/cluster/causes"
	"github.com/keycustodian/keycustodian/node/api"
)

// afterFailure says how a rekey goes on after one of its ceremonies has failed.
func afterFailure(c api.Ceremony) string {
	see := "see nodectl ceremony show " + c.ID
	if causes.ReplacesDKEK(c) {
		return see + "; the DKEK was not replaced: nodectl dkek rekey --before FILE, " +
			"with a new FILE, opens the step again"
	}
	return see + "; nodectl dkek rekey opens the step again"
}

// failedDeal returns a warning if the last rekey failed in step 1, or "". The list has the newest ceremony first.
func failedDeal(list []api.Ceremony) string {
	last := slices.IndexFunc(list, causes.ReplacesDKEK)
	if last < 0 || list[last].State != api.CeremonyFailed {
		return ""
	}
	return fmt.Sprintf("the last attempt at a rekey failed (%s): %s", describe.State(list[last]),
		afterFailure(list[last]))
}

// warnOfFailedDeal keeps an earlier rekey, which the status shows as done, from being taken for the last attempt.
func (r *rekeyer) warnOfFailedDeal(ctx context.Context) {
	list, err := r.ListCeremonies(ctx, api.CeremonyListQuery{})
	if err != nil {
		r.Warn("it is not known whether the last attempt at a rekey failed: %s", api.Plain(err.Error()))
	} else if warning := failedDeal(list); warning != "" {
		r.Warn("%s", warning)
	}
}
