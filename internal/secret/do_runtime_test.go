//go:build goexperiment.runtimesecret && linux && (amd64 || arm64)

package secret

import (
	"runtime/secret"
	"testing"
)

func TestErasesAlsoWhenAskedOutsideOfDo(t *testing.T) {
	if !WipesTemporaries() {
		t.Error("this build wipes, and says that it does not")
	}
}

// A callback may handle other secrets, such as what it decrypts with a key in a hardware token.
func TestWithErasesAlsoForAnEmptySecret(t *testing.T) {
	var empty *Bytes
	empty.With(func([]byte) {
		if !secret.Enabled() {
			t.Error("the callback runs outside Do")
		}
	})
}
