package words_test

import (
	"fmt"
	"math"
	"math/big"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/internal/text/words"
)

func TestDuration(t *testing.T) {
	for d, want := range map[time.Duration]string{
		0:                                  "0 seconds",
		250 * time.Microsecond:             "0.25 ms",
		250 * time.Millisecond:             "250 ms",
		time.Second - time.Nanosecond:      "1 second",
		time.Second:                        "1 second",
		1500 * time.Millisecond:            "1.5 seconds",
		30 * time.Second:                   "30 seconds",
		time.Minute - time.Microsecond:     "1 minute",
		time.Minute + 600*time.Millisecond: "1 minute 1 second",
		90 * time.Minute:                   "1 hour 30 minutes",
		-90 * time.Minute:                  "-1 hour 30 minutes",
		24*time.Hour + 5*time.Second:       "1 day 5 seconds",
		168 * time.Hour:                    "7 days",
		math.MinInt64:                      "-106751 days 23 hours 47 minutes 16 seconds",
	} {
		if got := words.Duration(d); got != want {
			t.Errorf("Duration(%v) = %q, want %q", d, got, want)
		}
	}
}

func TestSerial(t *testing.T) {
	for _, n := range []int64{0x1f, 0, -5} {
		serial := big.NewInt(n)
		if got, want := words.Serial(serial.Text(16)), fmt.Sprintf("%#x", serial); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestCount(t *testing.T) {
	for want, got := range map[string]string{
		"0 nodes":    words.Count(0, "node"),
		"1 node":     words.Count(1, "node"),
		"3 nodes":    words.Count(uint64(3), "node"),
		"1 key is":   words.Count(1, "key is", "keys are"),
		"2 keys are": words.Count(2, "key is", "keys are"),
	} {
		if got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
