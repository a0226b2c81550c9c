package liveness

import "testing"

func TestClusterTime(t *testing.T) {
	const right, near, ahead, behind = 1e15, 1e15 + 2e6, 2e15, 1e9
	type clocks = []ClockOffset
	healthy := ClockRound{Own: right, Others: clocks{right, right}}
	dispute := ClockRound{Own: ahead, Others: clocks{right, 2 * ahead}}
	for name, c := range map[string]struct {
		rounds              []ClockRound
		wall, now, earliest int64
	}{
		"no answer since the start": {[]ClockRound{{Own: ahead, Silent: 2}}, ahead, ahead, 0},
		"a single node":             {[]ClockRound{{Own: right}}, ahead, ahead, ahead},
		"a small difference":        {[]ClockRound{healthy}, near, near, near},
		"a jump since the round":    {[]ClockRound{healthy}, ahead, right, right},
		"a jump back":               {[]ClockRound{healthy}, behind, right, right},
		"wrong from the start":      {[]ClockRound{{Own: ahead, Others: clocks{right, near}}}, ahead, near, near},
		"two wrong ones of five": {
			[]ClockRound{{Own: right, Others: clocks{behind, behind, right, right}}}, right, right, right},
		"a jump on an isolated node": {[]ClockRound{healthy, {Own: ahead, Silent: 2}}, ahead, right, right},
		"a jump of a minority that is cut off": {
			[]ClockRound{healthy, {Own: ahead, Others: clocks{ahead}, Silent: 3}}, ahead, right, right},
		"a jump of the majority": {
			[]ClockRound{healthy, {Own: behind, Others: clocks{behind}, Silent: 1}}, behind, behind, behind},
		"a tie, and the other node knows the majority": {
			[]ClockRound{{Own: behind, Others: clocks{right}, Agreed: clocks{right}, Silent: 1}}, behind, right, right},
		"a tie on the wrong node": {[]ClockRound{{Own: ahead, Others: clocks{right}, Silent: 1}}, ahead, ahead, right},
		"a tie on the right node": {[]ClockRound{{Own: right, Others: clocks{ahead}, Silent: 1}}, right, right, right},
		"a dispute, and the earliest clock has not answered again": {
			[]ClockRound{dispute, {Own: ahead, Others: clocks{2 * ahead}, Silent: 1}}, ahead, ahead, right},
		"a dispute, and the earliest clock has jumped": {
			[]ClockRound{dispute, {Own: ahead, Others: clocks{2 * ahead, 3 * ahead}}}, ahead, ahead, ahead},
	} {
		var known ClusterTime
		for _, r := range c.rounds {
			known = known.Observe(r)
		}
		if now, earliest := known.Now(c.wall, 0), known.Earliest(c.wall, 0); now != c.now || earliest != c.earliest {
			t.Errorf("%s: got Now %d and Earliest %d, want %d and %d", name, now, earliest, c.now, c.earliest)
		}
	}
}

func TestOnlyMajorityConfirmsTime(t *testing.T) {
	const right, ahead = 1e15, 2e15
	for name, c := range map[string]struct {
		round ClockRound
		want  int64
	}{
		"two clocks of five are ahead": {ClockRound{Own: ahead, Others: []ClockOffset{ahead}, Silent: 3}, 0},
		"no answer":                    {ClockRound{Own: ahead, Silent: 2}, 0},
		"a majority":                   {ClockRound{Own: ahead, Others: []ClockOffset{right, right}}, right},
		"a single node":                {ClockRound{Own: ahead}, ahead},
	} {
		if got := (ClusterTime{}).Observe(c.round).Confirmed(ahead, 0); got != c.want {
			t.Errorf("%s: got %d, want %d", name, got, c.want)
		}
	}
}
