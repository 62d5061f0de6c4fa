//go:build goexperiment.runtimesecret && linux && (amd64 || arm64)

package secret

import "testing"

func TestErasesAlsoWhenAskedOutsideOfDo(t *testing.T) {
	if !WipesTemporaries() {
		t.Error("this build wipes, and says that it does not")
	}
}
