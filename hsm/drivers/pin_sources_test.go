package drivers

import "testing"

// A node reads a stored SO-PIN when it starts. That would consume a file descriptor, or prompt the operator.
func TestOnlyFilesCountAsStoredSOPINs(t *testing.T) {
	for source, want := range map[string]bool{
		"file:/run/so-pin": true, "credential:so-pin": true, "fd:3": false, "prompt": false, "": false,
	} {
		token, err := newTokenWithPINs(map[string]string{"so-pin-source": source})
		if err != nil || token.SOPINStored != want {
			t.Errorf("so-pin-source=%s: SOPINStored is %t, want %t; error: %v", source, token.SOPINStored, want, err)
		}
	}
}
