package usage_test

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
)

func TestParseDuration(t *testing.T) {
	const day = 24 * time.Hour
	for text, want := range map[string]time.Duration{
		"30d": 30 * day, "1w": 7 * day, "1 week": 7 * day, "2 Weeks": 14 * day, "36 h": 36 * time.Hour, "1d12h": 36 * time.Hour, "1w 2d": 9 * day,
		"1.5d": 36 * time.Hour, "7 days": 7 * day, "90 min": 90 * time.Minute, "0": 0, "0d": 0,
		"720h": 30 * day, "-1h": -time.Hour, "900ms": 900 * time.Millisecond,
		" 24h ": day, "15 minutes": 15 * time.Minute,
	} {
		if got, err := usage.ParseDuration(text); err != nil || got != want {
			t.Errorf("%q: %v, %v", text, got, err)
		}
	}
	for _, text := range []string{"", " ", "30", "d", "1 month", "1y", "1,5d", "1d-", "--1d", ".d", "1..5d", "99999999w", "1dd", "1M", "6 M", "1M2d"} {
		if got, err := usage.ParseDuration(text); err == nil {
			t.Errorf("%q: taken as %v", text, got)
		}
	}
	random := rand.New(rand.NewPCG(1, 1))
	for range 1000 { // whatever this program shows can be given to it
		want := time.Duration(random.Int64N(int64(200 * day)))
		if got, err := usage.ParseDuration(want.String()); err != nil || got != want {
			t.Fatalf("%v: %v, %v", want, got, err)
		}
	}
}

func TestParseRetention(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"6min": 6 * time.Minute, "1h30m": 90 * time.Minute, "6m0s": 6 * time.Minute, "1.5d": 36 * time.Hour, "0s": 0,
	} {
		if got, err := usage.ParseRetention(text); err != nil || got != want {
			t.Errorf("%q: %v, %v", text, got, err)
		}
	}
	for _, text := range []string{"6m", "+6m", " 6 m", "1.5m", "6M", "1.000d", "1.095 days"} {
		if got, err := usage.ParseRetention(text); err == nil {
			t.Errorf("%q: taken as %v", text, got)
		}
	}
}
