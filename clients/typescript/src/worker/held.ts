import type { Assignment, RunningReport } from "../api.js";
import type { OutputTail } from "./output.js";
import type { Ending } from "./threads.js";

/** Why an attempt must stop, and how it is then reported. */
export interface StopCause {
  outcome: "stopped" | "failed" | "crashed";
  reason: string;

  /**
   * Whether the attempt stops only because the worker has lost contact with the cluster. In that
   * case, the cluster may still want the attempt's work done.
   */
  isPrecaution?: boolean;
}

/** An attempt that the worker has accepted, and whose handler has not ended. */
export class HeldAttempt {
  /** The time at which the session first saw that the handler had started. */
  startedAt: number | undefined;

  /** The same moment on the wall clock, which `extendLimits` does not move. */
  startedAtMs: number | undefined;

  progress: (Pick<RunningReport, "progress" | "message"> & { at: number }) | undefined;
  output: OutputTail | undefined;
  stop: (StopCause & { at: number }) | undefined;

  /** Whether the handler has ignored the request to stop. */
  isStuck = false;

  constructor(
    readonly ticket: number,
    readonly assignment: Assignment,
  ) {}

  /** Extends the attempt's time limit and progress timeout by `ms`. */
  extendLimits(ms: number): void {
    if (this.startedAt !== undefined) {
      this.startedAt += ms;
    }
    if (this.progress) {
      this.progress.at += ms;
    }
  }

  /**
   * Returns the reason why the attempt must stop, if any. An attempt must stop once it exceeds its
   * time limit, its progress timeout, or the time allowed without contact with the cluster.
   */
  findExceededLimit(time: number, contactAt: number): StopCause | undefined {
    const { time_limit_ms, progress_timeout_ms, stop_after_ms } = this.assignment;
    const startedAt = this.startedAt ?? time;
    const progressAt = this.progress?.at ?? startedAt;

    if (time_limit_ms && time - startedAt >= time_limit_ms) {
      return { outcome: "failed", reason: `exceeded its time limit of ${time_limit_ms} ms` };
    }
    if (progress_timeout_ms && time - progressAt >= progress_timeout_ms) {
      return { outcome: "failed", reason: `reported no progress for ${progress_timeout_ms} ms` };
    }
    if (stop_after_ms && time - contactAt >= stop_after_ms) {
      return {
        outcome: "stopped",
        reason: "the worker has lost contact with the cluster",
        isPrecaution: true,
      };
    }
    return undefined;
  }

  /** Returns the report for a poll while the attempt waits or runs, as JSON. */
  toRunningReport({ withOutput }: { withOutput: boolean }): string {
    const report: RunningReport = {
      attempt: this.assignment.attempt,
      progress: this.progress?.progress,
      message: this.progress?.message,
    };
    if (!withOutput) {
      return JSON.stringify(report);
    }

    const output = this.output?.toReport() ?? { output: "", output_size: 0 };
    return JSON.stringify({ ...report, ...output });
  }

  /** Returns the report of the attempt's end, as JSON. `ending` comes from `applyStop`. */
  toEndedReport(ending: Ending): string {
    const report = JSON.stringify({
      ...ending,
      ...this.output?.toReport(),
      result: undefined,
      isDisturbed: undefined,
    });

    // The result is JSON already, so it is appended as text.
    if (ending.result === undefined) {
      return report;
    }
    return `${report.slice(0, -1)},"result":${ending.result}}`;
  }

  /** Replaces the handler's outcome with that of the stop, if the attempt was asked to stop. */
  applyStop(ending: Ending): Ending {
    if (!this.stop) {
      return ending;
    }

    // A handler that reacts to the abort signal may return normally without having finished its
    // work. So an attempt that was asked to stop counts as finished only if the signal did not
    // affect its handler.
    const hasFinishedWork = ending.outcome === "finished" && !ending.isDisturbed;
    if (this.stop.outcome === "stopped" && hasFinishedWork) {
      return ending;
    }

    // If the handler has not returned, the session ends the attempt, and the ending has no times.
    const { attempt, started_at_ms = this.startedAtMs, ended_at_ms = Date.now() } = ending;
    const { outcome, reason } = this.stop;
    return { attempt, started_at_ms, ended_at_ms, outcome, reason };
  }
}
