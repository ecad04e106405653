// Plays video.m3u8: with hls.js if the browser has Media Source Extensions, or else natively (iPhones).
"use strict";

const SOURCE = "video.m3u8";
const video = document.getElementById("video");
const message = document.getElementById("message");

if (window.Hls && Hls.isSupported()) {
  // When a node fails, the player retries one request and plays from its buffer in the meantime.
  const retry = { maxNumRetry: 8, retryDelayMs: 200, maxRetryDelayMs: 2000 };
  const loadPolicy = { maxTimeToFirstByteMs: 5000, maxLoadTimeMs: 20000, timeoutRetry: retry, errorRetry: retry };
  const player = new Hls({
    maxBufferLength: 8,
    maxMaxBufferLength: 8,
    playlistLoadPolicy: { default: loadPolicy },
    fragLoadPolicy: { default: loadPolicy },
  });
  player.on(Hls.Events.ERROR, (_, error) => {
    if (!error.fatal) return;
    message.textContent = `The stream was interrupted (${error.details}). Retrying.`;
    if (error.type === Hls.ErrorTypes.MEDIA_ERROR) player.recoverMediaError();
    else player.startLoad();
  });
  player.loadSource(SOURCE);
  player.attachMedia(video);
} else {
  video.src = SOURCE;
}
