package decide

import "cmp"

// Verdict returns the result of a Helm command so far, and the reason unless it is Done. digest is that of the
// command's declaration.
func Verdict(s State, pods Pods, digest string) (Phase, string) {
	switch {
	case s.Rollout.Is(pods.Revision, Failed):
		return Failed, "the new pods have failed: " + s.Rollout.Reason + withProblem(pods)
	case s.Declaration.Is(digest, Failed):
		return Failed, s.Declaration.Reason
	case s.Admission != "":
		return Waiting, s.Admission
	case s.Rollout.Is(pods.Revision, Waiting):
		return Waiting, s.Rollout.Reason
	case s.Declaration.Is(digest, Waiting):
		return Waiting, s.Declaration.Reason
	case !s.Rollout.Is(pods.Revision, Done), !s.Declaration.Is(digest, Done), pods.whyNotReady() != "":
		return Waiting, cmp.Or(pods.whyNotReady(), "the manager has not reported yet")
	}
	return Done, ""
}

func withProblem(pods Pods) string {
	if why := pods.whyNotReady(); why != "" {
		return "; " + why
	}
	return ""
}

// Retry returns the state with which a Helm command starts: a failed task is tried again. That does not hold for a
// revision that still lacks pods, because each attempt would give it one more.
func Retry(s State, pods Pods) State {
	if s.Declaration.Phase == Failed {
		s.Declaration = Outcome{}
	}
	if s.Rollout.Phase == Failed && len(pods.Outdated()) == 0 {
		s.Rollout = Outcome{}
	}
	return s
}
