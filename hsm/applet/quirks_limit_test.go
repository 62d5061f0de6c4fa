package applet

import (
	"testing"
)

func TestSmallResponseLimits(t *testing.T) {
	for limit, want := range []string{"data", "", "", "d"} {
		if got := (Quirks{MaxAnswer: limit}).truncateResponse([]byte("data")); string(got) != want {
			t.Errorf("limit %d: got %q, want %q", limit, got, want)
		}
	}
}
