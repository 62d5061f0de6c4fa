package local

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/internal/dev/virtualtime"
)

// A machine may sleep between its question to a majority and the answer. The answer confirms
// the state at the time of the question, so the time asleep counts towards the state's age.
func TestTimeAsleepCountsBeforeAnAnswer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var slept time.Duration
		var c contact
		c.begin(func() time.Time { return time.Now().Add(slept) })
		asked := c.ask()
		virtualtime.Sleep(time.Second)
		slept = 48 * time.Hour
		c.confirm(asked)
		if age := c.last.Load().age(c.now); age != slept+time.Second {
			t.Errorf("a state of two days ago says that it is %v old", age)
		}
		c.confirm(c.ask())
		if age := c.last.Load().age(c.now); age != 0 {
			t.Errorf("asked again, it says that it is %v old", age)
		}
	})
}
