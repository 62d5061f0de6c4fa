package service

import "testing"

func TestThreadsFollowTheLoad(t *testing.T) {
	var chosen threadLimiter
	for _, step := range []struct {
		name       string
		load       float64
		goroutines int
		seconds    int
		many       bool
	}{
		{"idle", 0, 15, 30, false},
		{"one thread is enough", 0.75, 15, 30, false},
		{"it is full", 0.95, 15, 1, true},
		{"many cores are in use", 24, 15, 30, true},
		{"a pause", 0, 15, lightSeconds - 1, true},
		{"one thread would be nearly full", 0.75, 15, 30, true},
		{"the load has just fallen", 0.4, 15, lightSeconds - 1, true},
		{"it stays light", 0.4, 15, 30, false},
		{"many callers on a busy machine", 0.1, 50, 30, true},
	} {
		for second := range step.seconds {
			if chosen.update(step.load, step.goroutines); chosen.needsAllCores() != step.many {
				t.Fatalf("%s, second %d: many threads is %v", step.name, second, chosen.needsAllCores())
			}
		}
	}
}
