// Where the data comes from: the server of `replay watch`, or the bundle inside a report.
// A moment is asked for by { position } or { step }.
import { nearest } from "./axis.js";

const RETRY_MS = 2000,
  ANSWER_MS = 15000;

export class Server {
  about = "Heartbeats are not recorded: health in the past is what the tape shows.";

  timeline() {
    return this.get("timeline");
  }
  moment(target) {
    return this.get("moment", target);
  }
  round(step) {
    return this.get("round", { step });
  }

  /** Calls `onUpdate` with each update, and reconnects for as long as the dashboard is open. */
  follow(onUpdate) {
    const connect = () => {
      this.stream?.close();
      this.stream = new EventSource(`updates${location.search}`);
      this.stream.onmessage = (event) => onUpdate(JSON.parse(event.data));
      this.stream.onerror = () => {
        onUpdate({ mode: "disconnected" });
        if (this.stream.readyState === EventSource.CLOSED) setTimeout(connect, RETRY_MS);
      };
    };
    // A browser has six connections to one server, so hidden tabs give theirs to a shown one.
    const tabs = new BroadcastChannel("tabs");
    tabs.onmessage = () => document.hidden && this.stream.close();
    document.onvisibilitychange = () => {
      if (document.hidden) return;
      tabs.postMessage("shown");
      if (this.stream.readyState === EventSource.CLOSED) connect();
    };
    tabs.postMessage("shown");
    connect();
  }

  async get(route, values = {}) {
    const query = new URLSearchParams([
      ...new URLSearchParams(location.search),
      ...Object.entries(values),
    ]);
    const response = await fetch(`${route}?${query}`, {
      signal: AbortSignal.timeout(ANSWER_MS),
    }).catch(() => {
      throw new Error("the dashboard's server does not answer");
    });
    if (!response.ok) throw new Error(await response.text());
    return response.json();
  }
}

export class Bundle {
  static async unpack(text) {
    const packed = new Blob([Uint8Array.from(atob(text), (char) => char.charCodeAt(0))]);
    return new Bundle(
      await new Response(packed.stream().pipeThrough(new DecompressionStream("gzip"))).json(),
    );
  }

  constructor(data) {
    this.data = data;
    this.about = `This copy has ${data.moments.length} moments of the run; “replay watch” shows every position.`;
  }

  timeline() {
    return this.data.timeline;
  }
  round(step) {
    return this.data.rounds[step];
  }

  /** The nearest moment that the bundle has; with a `direction` of ±1, none short of the target. */
  moment(target, direction = 0) {
    const [[key, value]] = Object.entries(target),
      { moments } = this.data;
    return nearest(
      moments.filter((each) => direction * (each[key] - value) >= 0),
      (each) => each[key] - value,
    );
  }
}
