// Every navigation gets the cached front page, so this worker would hide a preview on the same origin.
oninstall = event => event.waitUntil(caches.open("shop").then(cache => cache.add("/")));
onfetch = event => event.respondWith(event.request.mode === "navigate" ? caches.match("/") : fetch(event.request));
