package pkcs11

import (
	"strings"
	"testing"
)

func TestALabelWithCapitalsGivesItsReleasedName(t *testing.T) {
	config := Config{Prefix: "app/"}
	if name, err := config.nameFor(nil, []byte("myKey")); err != nil || !strings.HasPrefix(name, "app/label-") {
		t.Errorf("%s, %v", name, err)
	}
	if _, err := config.nameFor([]byte("myKey@1"), nil); err != nil {
		t.Error(err)
	}
}
