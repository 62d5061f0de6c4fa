package missing

import (
	"fmt"

	"github.com/keycustodian/keycustodian/dkek"
)

// A dkekRecord is evidence that a DKEK was in use at some time.
type dkekRecord struct {
	source   string
	kcv      dkek.KCV
	time     int64    // in Unix milliseconds
	replaced dkek.KCV // the DKEK that this one replaced, if the evidence shows that
}

// recordDKEK records the current DKEK of src for findNewerDKEK.
func (c *comparison) recordDKEK(src source) {
	current, ok := src.view.ProvenSharing()
	if !ok {
		return
	}
	record := dkekRecord{source: src.name, kcv: current.KCV, time: src.view.Time()}
	if current.Plan.Former != nil {
		record.replaced = current.Plan.Former.KCV
	}
	c.dkeks = append(c.dkeks, record)
}

// findNewerDKEK reports the newest DKEK that came after the state's. A DKEK did so if it replaced the state's, or if
// it was in use after the earliest known use of the state's.
func (c *comparison) findNewerDKEK() {
	if c.state.KCV == (dkek.KCV{}) {
		return
	}
	earliestUse := c.state.View.Time()
	for _, record := range c.dkeks {
		if record.kcv == c.state.KCV {
			earliestUse = min(earliestUse, record.time)
		}
	}
	var newest *dkekRecord
	for _, record := range c.dkeks {
		if c.state.Restore && record.kcv == c.cluster.Proven.KCV {
			continue // a restore continues with this DKEK, or with the one that replaced it after the backup
		}
		isNewer := record.kcv != c.state.KCV && (record.replaced == c.state.KCV || record.time > earliestUse)
		if isNewer && (newest == nil || record.time > newest.time) {
			newest = &record
		}
	}
	if newest == nil {
		return
	}

	// There is no command, because a list of people that omits a holder would weaken the escrow.
	c.add("DKEK", Difference{
		Kind: DKEK, Source: newest.source,
		Text: fmt.Sprintf("the DKEK %v was replaced, perhaps because it was stolen: %s has the newer DKEK %v. "+
			"Use a backup of the newer DKEK if you have one. Otherwise, once the missing keys have returned and "+
			"before you create any key, run nodectl cluster change --rekey with the .person file of everybody "+
			"who is to hold the escrow",
			c.state.KCV, newest.source, newest.kcv),
	})
}
