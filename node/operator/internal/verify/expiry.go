package verify

import (
	"fmt"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// ExpiryError means that a ceremony expires at another time than was asked for. Some clock is wrong, or a
// node lies about the time.
type ExpiryError struct {
	text string
	over time.Duration // how much longer it lasts than was asked for
}

func (e *ExpiryError) Error() string { return e.text }

// NotExpired returns an error if the ceremony has expired by this machine's clock.
func NotExpired(o *fsm.Open, skew time.Duration) error {
	if late := time.Since(time.UnixMilli(o.Expires)); late > skew {
		return &ExpiryError{text: fmt.Sprintf("it expired at %s, %s ago by this machine's clock",
			words.Time(time.UnixMilli(o.Expires)), words.Duration(late.Round(time.Second)))}
	}
	return nil
}

// Expiry checks that a ceremony expires when it should, because an approval is valid for
// as long.
func Expiry(o *fsm.Open, lifetime, skew time.Duration) error {
	left := time.Until(time.UnixMilli(o.Expires))
	if left > lifetime+skew {
		text := fmt.Sprintf("the node made it expire at %s, in %s by this machine's clock, and %s was asked for",
			words.Time(time.UnixMilli(o.Expires)), words.Duration(left.Round(time.Second)), words.Duration(lifetime))
		return &ExpiryError{over: left - lifetime, text: text}
	}
	return NotExpired(o, skew)
}

// Hint returns the hint for the error.
func (e *ExpiryError) Hint() string {
	hint := "set the clock that is wrong, find out why its time synchronisation does not (timedatectl), and try again"
	if e.over > 0 && e.over < fsm.MaxCeremonyTime {
		accept := (e.over + time.Minute).Truncate(time.Minute) + time.Minute
		hint += fmt.Sprintf("; the log's time never goes back: "+
			"until the clocks have reached it, --clocks-apart %s accepts that a ceremony is open for that much longer",
			api.FormatSeconds(int64(accept/time.Second)))
	}
	return hint
}
