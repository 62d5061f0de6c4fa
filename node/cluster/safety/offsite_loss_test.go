package safety_test

import (
	"strings"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// After a recovery the counts are lower bounds, and a bound of zero says nothing.
func TestAnUncountedLossIsNotReportedAsZero(t *testing.T) {
	at := time.Unix(1e9, 0)
	text := safety.DescribeLoss(&api.Offsite{At: at, Since: at, AtLeast: true, Changes: 1})
	if strings.Contains(text, "0 key versions") || !strings.Contains(text, "every change since") {
		t.Error(text)
	}
}
