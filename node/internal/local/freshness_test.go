package local

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
)

// A machine may sleep between its question to a majority and the answer. The answer confirms
// the state at the time of the question, so the time asleep counts towards the state's age.
func TestTimeAsleepCountsBeforeAnAnswer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var slept time.Duration
		var c freshnessTracker
		c.start(func() time.Time { return time.Now().Add(slept) })
		asked := c.timestamp()
		virtualtime.Sleep(time.Second)
		slept = 48 * time.Hour
		c.recordConfirmation(asked)
		if age := c.confirmedAt.Load().age(c.now); age != slept+time.Second {
			t.Errorf("a state of two days ago says that it is %v old", age)
		}
		c.recordConfirmation(c.timestamp())
		if age := c.confirmedAt.Load().age(c.now); age != 0 {
			t.Errorf("asked again, it says that it is %v old", age)
		}
	})
}
