package devicecmd

import (
	"strings"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
)

func TestPartialEligibilityIsAWarning(t *testing.T) {
	f := DeviceSummary{Member: partlyEligible, MemberWhy: "no AES"}.checkEligibility([]hsm.KeyType{hsm.RSA2048})
	if f.Verdict != VerdictWarning || !strings.Contains(f.What, "no AES") {
		t.Errorf("got %+v", f)
	}
}
