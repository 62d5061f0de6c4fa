package fsm

import (
	"reflect"
	"slices"
	"testing"

	"github.com/keycustodian/keycustodian/dkek"
)

// A new kind that waits for the sinks must be listed here. List it only if it never protects anything.
func TestKindsThatAFailingSinkBlocks(t *testing.T) {
	blocked := []Kind{
		KindTokenCreate, KindMemberAdd, KindClientAdd, KindAccept, KindRelease, KindDealingRecord, KindShareAck,
		KindDeviceProof, KindCeremonyClose, KindFileWritten, KindKeyCreate, KindKeyRotate, KindKeyDelete, KindKeyLabels,
		KindDestroy, KindDestroyExcept, KindKeyImport, KindRuleRestore, KindKeyUsed, KindKeyImportAt, KindKeyReserve,
		KindPermitUsed, KindKeyCertificate, KindKeySchedule, KindKeyRotateDue, KindKeyAttest, KindRewrapped,
		KindDeviceKeep, KindInherit, KindCAIssue, KindCARevoke,
	}
	always := []Kind{KindTokenRemove, KindClientRemove, KindDeviceLost}
	for kind, row := range kindSpecs {
		body := row.newBody()
		if _, decides := body.(maybeProtective); decides != (row.auditClass == exemptIfProtective) {
			t.Fatalf("%T: want both mayProtect and the method protects, or neither", body)
		}
		if (row.auditClass == auditRequired) != slices.Contains(blocked, kind) || (row.auditClass == exemptProtective) != slices.Contains(always, kind) {
			t.Errorf("%T: its row and the lists in this test differ", body)
		}
	}
}

// A new kind without a rule must be listed here. List it only if it neither enables nor deletes a key.
func TestKindsThatNoRuleAppliesTo(t *testing.T) {
	free := []Kind{
		1, 2, 3, 4, 10, 11, 12, 13, 14, 15, 16, 17, 20, 21, 22, 23, 24, 30, 31, 32, 33, 34, 35, 36, 37, 38, 39,
		50, 51, 54, 55, 56, 57, 58, 59, 60, 61, 62, 63, 64, 65, 66, 67, 68, 70, 74, 75, 76, 77, 78, 79, 84, 85,
		88, 90, 91, 92, 93,
	}
	for kind, row := range kindSpecs {
		if _, names := row.newBody().(ruleGuardedBody); names != (row.ruleClass == keyRuleApplies) || names == slices.Contains(free, kind) {
			t.Errorf("%T: want ruled and the method ruledKey, or noRule and an entry in this test", row.newBody())
		}
	}
}

func TestDisablingProtectsAndEnablingIsRuled(t *testing.T) {
	for disable, name := range map[bool]string{true: "", false: "k"} {
		change := KeyState{Name: "k", Disable: disable}
		for _, body := range []Body{&change, &KeyMarkedState{Change: change, Mark: "m"}, &KeyReasoned{State: &change}} {
			if got := IsProtective(New().State(), Command{Body: body}); got != disable || RuleKeyName(body) != name {
				t.Errorf("%T with Disable %v: protects: %v, ruled key: %q", body, disable, got, RuleKeyName(body))
			}
		}
	}
}

// Terms with a text name a key, and terms with a fingerprint name a requester. Exceptions would be listed here.
func TestTermsNameTheirKeyAndRequester(t *testing.T) {
	for i, field := range reflect.VisibleFields(reflect.TypeFor[CeremonyRequest]()) {
		if field.Type.Kind() != reflect.Pointer {
			continue
		}
		var o CeremonyRequest
		terms := reflect.New(field.Type.Elem())
		reflect.ValueOf(&o).Elem().Field(i).Set(terms)
		name, by := "", dkek.Fingerprint{}
		for j := range terms.Elem().NumField() {
			switch value := terms.Elem().Field(j); value.Type() {
			case reflect.TypeFor[string]():
				name = "k"
				value.SetString(name)
			case reflect.TypeFor[dkek.Fingerprint]():
				by[0] = 1
				value.Set(reflect.ValueOf(by))
			}
		}
		if got, _ := o.boundRequester(); got != by || o.KeyName() != name {
			t.Errorf("the row of %s gives the key %q and the requester %v, want %q and %v", field.Name, o.KeyName(), got, name, by)
		}
	}
}
