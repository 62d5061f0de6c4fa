package balance

import "testing"

func TestTunerAtTheMaximumTriesALowerLimit(t *testing.T) {
	c := concurrencyTuner{limit: maxConcurrency}
	c.startTrial()
	if c.trial.limit != maxConcurrency/2 || !c.tryLower {
		t.Errorf("trial limit %d, tryLower %t; want %d, true", c.trial.limit, c.tryLower, maxConcurrency/2)
	}
}
