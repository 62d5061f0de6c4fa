package safety

import (
	"errors"
	"slices"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// MayDelayRetirement reports whether the retirement of the former DKEK is due, and may wait for a precaution. It must
// not wait if the current DKEK is recorded as stolen, because the next rekey cannot start before the retirement.
func MayDelayRetirement(d api.DKEK) bool {
	hasStolenDKEK := func(device api.FormerDevice) bool { return device.Lost != "" && device.KCV == d.KCV }
	return d.Rekey != nil && d.Rekey.Step == api.RekeyRetire && !slices.ContainsFunc(d.FormerDevices, hasStolenDKEK)
}

// CheckFetchersBeforeRetirement returns an error if a fetcher's backups still need the former DKEK, and the retirement
// may wait for them. A cluster without fetchers needs no check, because the retirement downloads a backup itself.
func CheckFetchersBeforeRetirement(st api.Status) error {
	if st.Offsite == nil || len(st.Offsite.Fetchers) == 0 || !MayDelayRetirement(st.DKEK) {
		return nil
	}
	if text := MissingKeysWarning(st.Offsite); text != "" {
		return hints.Wrap("if you no longer need those keys in this cluster, move that file out of the fetcher's "+
			"directory, and let the fetcher run. "+hints.For(cause.DKEKMayBeStolen, st.DKEK.KCV),
			errors.New("cannot retire the former DKEK: "+text))
	}
	if st.Offsite.MayNeedFormerDKEK {
		return hints.Wrap(hints.For(cause.FetcherBehind)+". "+hints.For(cause.DKEKMayBeStolen, st.DKEK.KCV),
			errors.New("cannot retire the former DKEK: not every fetcher has stored a backup under the new DKEK"))
	}
	return nil
}
