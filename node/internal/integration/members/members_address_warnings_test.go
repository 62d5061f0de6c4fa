package members_test

import (
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/dev/testtier"
	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// A configured address at which no member answers causes one warning. So does a node's
// new address that the others do not accept. Both are tried again all the time.
func TestAddressesThatLeadNowhereAreLoggedOnce(t *testing.T) {
	testtier.Slowest(t)
	t.Parallel()
	noAddressRace(t)
	synctest.Test(t, func(t *testing.T) {
		log := &clustertest.LockedBuffer{}
		c := nodetest.StartWith(t, 3, nodetest.Options{Blank: true, Logger: slog.New(slog.NewTextHandler(log, nil))})
		m := moves{t, c}
		m.stop(0, 1, 2)
		m.move(0, "127.0.7.0")
		c.Members[0].Config.Advertise = "gate.example:7400"
		c.Members[0].Config.Peers = []string{"127.0.0.9:7400", "nowhere.example:7400", "gate.example:7400", "127.0.7.0:7400"}
		m.start(0)
		lines := func(words ...string) (count int) {
			for line := range strings.Lines(string(log.Bytes())) {
				has := strings.Contains(line, "level=WARN")
				for _, word := range words {
					has = has && strings.Contains(line, word)
				}
				if has {
					count++
				}
			}
			return count
		}
		virtualtime.Sleep(10 * time.Minute)
		for _, address := range []string{"127.0.0.9:7400", "nowhere.example:7400"} {
			if got := lines("peers: no member of this cluster responds", "address="+address+" "); got != 1 {
				t.Errorf("%d warnings of %s", got, address)
			}
		}
		if got := lines("peers: no member of this cluster responds"); got != 2 {
			t.Errorf("%d warnings of addresses in peers, its own ones too", got)
		}
		if got := lines("failed to announce"); got < 1 || got > 3 {
			t.Errorf("%d warnings in ten minutes that the new address is not announced", got)
		}
		virtualtime.Sleep(3 * time.Hour)
		if got := lines("failed to announce"); got < 3 || got > 12 {
			t.Errorf("%d such warnings in three hours", got)
		}
		if t.Failed() {
			t.Logf("%.6000s", log.Bytes())
		}
	})
}
