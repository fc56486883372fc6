// The clock, and a limit for promises.

export const now = () => performance.now();
export const ignore = () => {};

export function within(timeoutMs, promise) {
  return new Promise((resolve, reject) => {
    const timer = setTimeout(() => reject(new Error("the database is too slow")), timeoutMs);
    promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
