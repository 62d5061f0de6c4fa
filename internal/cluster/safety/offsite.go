package safety

import (
	"fmt"

	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// DescribeLoss describes what the loss of all nodes would destroy because it is in no offsite backup.
func DescribeLoss(o *api.Offsite) string {
	amount := fmt.Sprintf("%s and %s since %s",
		words.Count(o.Versions, "key version"), words.Count(o.Changes, "other change"), words.Time(o.Since))
	switch {
	case o.At.IsZero(): // no usable offsite backup is known
		amount = "everything, including " + words.Count(o.Versions, "key version")
	case o.Since.IsZero(): // nothing has changed since the backup
		amount = "nothing"
	case o.AtLeast: // the counts are lower bounds
		amount = "at least " + amount
	}
	return "if all nodes were destroyed, you would lose " + amount
}
