package clientcmd

import (
	"strings"
	"testing"
)

func TestRatesAndDaysAreRead(t *testing.T) {
	for text, want := range map[string][2]int64{
		"100/h": {100, 3600}, "5/10m": {5, 600}, "1 / 2 days": {1, 172800}, "7/second": {7, 1},
		"100": {}, "0/h": {}, "-1/h": {}, "1/": {}, "/h": {}, "1/60": {}, "1/1500ms": {}, "1/-1h": {}, "1/month": {},
	} {
		count, seconds, err := ParseRate(text)
		if [2]int64{count, seconds} != want || (err != nil) != (want[0] == 0) {
			t.Errorf("%q: %d in %d s, %v", text, count, seconds, err)
		}
	}
	for text, want := range map[string]string{
		"mon-fri": "mon tue wed thu fri", "Sat, Sunday": "sat sun", "fri-mon,wed": "fri sat sun mon wed", "mo": "",
		"mon-": "", "mon,": "",
	} {
		if days, err := parseDays(text); strings.Join(days, " ") != want || (err != nil) != (want == "") {
			t.Errorf("%q: %v, %v", text, days, err)
		}
	}
}

func FuzzLimitFlags(f *testing.F) {
	f.Add("100/h", "8-18:30", "fri-mon,wed")
	f.Fuzz(func(t *testing.T, rate, span, days string) {
		if count, seconds, err := ParseRate(rate); err == nil && rate != "" && (count < 1 || seconds < 1) {
			t.Errorf("%q: %d in %d s", rate, count, seconds)
		}
		if hours, err := ParseHours(span, days, "UTC"); err == nil && days != "" && days != Any && len(hours.Days) == 0 {
			t.Errorf("%q is every day", days)
		}
	})
}
