package safety

import (
	"testing"

	"github.com/keycustodian/keycustodian/node/api"
)

func TestRetirementWaitsForTheFetchersUnlessTheDKEKIsStolen(t *testing.T) {
	fetcher := []api.OffsiteFetcher{{Name: "vault"}}
	for name, row := range map[string]struct {
		offsite   api.Offsite
		stolenKCV string
		refused   bool
	}{
		"a current backup":    {api.Offsite{Fetchers: fetcher}, "", false},
		"an old backup":       {api.Offsite{Fetchers: fetcher, MayNeedFormerDKEK: true}, "", true},
		"missing keys":        {api.Offsite{Fetchers: []api.OffsiteFetcher{{HasMissingKeys: true}}}, "", true},
		"no fetcher":          {api.Offsite{MayNeedFormerDKEK: true}, "", false},
		"former DKEK stolen":  {api.Offsite{Fetchers: fetcher, MayNeedFormerDKEK: true}, "former", true},
		"current DKEK stolen": {api.Offsite{Fetchers: fetcher, MayNeedFormerDKEK: true}, "current", false},
	} {
		d := api.DKEK{KCV: "current", Rekey: &api.Rekey{Step: api.RekeyRetire},
			FormerDevices: []api.FormerDevice{{KCV: row.stolenKCV, Lost: "stolen"}, {KCV: "current"}}}
		if err := CheckFetchersBeforeRetirement(api.Status{DKEK: d, Offsite: &row.offsite}); (err != nil) != row.refused {
			t.Errorf("%s: %v", name, err)
		}
	}
}
