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
	case o.At.IsZero():
		amount = "everything, including " + words.Count(o.Versions, "key version")
	case o.Since.IsZero():
		amount = "nothing"
	case o.AtLeast:
		amount = "at least " + amount
	}
	return "a loss of all nodes would lose " + amount
}
